package producer

import (
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requestcontrol"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"

	"example.com/kvatlas"
)

// route reports where one request has gone, and how it has ended.
type route struct {
	// It must not block.
	report            func(*kvatlas.RouteReport)
	endpoint, prefill string
	sentAt            time.Time

	mutex        sync.Mutex
	ticket       string
	firstTokenMs *uint32
	// In a trial, the response can end before the ticket comes.
	end *kvatlas.RouteReport
}

// newRoute returns nil if llm-d has chosen no endpoint.
func newRoute(result *scheduling.SchedulingResult, report func(*kvatlas.RouteReport)) *route {
	endpoint := result.ProfileResults[result.PrimaryProfileName].FirstEndpoint()
	if endpoint == nil {
		return nil
	}

	r := &route{report: report, endpoint: urlOf(endpoint), sentAt: time.Now()}
	if prefill := result.ProfileResults[prefillProfile].FirstEndpoint(); prefill != nil && urlOf(prefill) != r.endpoint {
		r.prefill = urlOf(prefill)
	}
	return r
}

// begin takes the ticket of the request's Score, which may be empty.
func (r *route) begin(ticket string) {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	r.ticket = ticket
	r.send(&kvatlas.RouteReport{Event: kvatlas.RouteReport_EVENT_SENT})
	r.send(r.end)
}

// observe takes the first and the last chunk of the response.
func (r *route) observe(response *requestcontrol.Response) {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	elapsedMs := new(uint32(time.Since(r.sentAt).Milliseconds()))
	if !response.EndOfStream {
		r.firstTokenMs = elapsedMs
		return
	}

	r.end = reportOfEnd(response)
	r.end.FirstTokenMs, r.end.DurationMs = r.firstTokenMs, elapsedMs
	r.send(r.end)
}

func (r *route) send(report *kvatlas.RouteReport) {
	if report != nil && r.ticket != "" {
		report.Ticket, report.Endpoint, report.Prefill = r.ticket, r.endpoint, r.prefill
		r.report(report)
	}
}

func reportOfEnd(response *requestcontrol.Response) *kvatlas.RouteReport {
	if status, _ := strconv.Atoi(response.Headers[":status"]); status >= http.StatusBadRequest && status < 600 {
		return &kvatlas.RouteReport{Event: kvatlas.RouteReport_EVENT_FAILED, Status: uint32(status)}
	}

	// llm-d cannot tell a client that has left from an engine that has broken off. OpenAI's SDK leaves right after
	// `[DONE]`, so the final usage counts as the end. The usage that begins a stream of /v1/messages has no output tokens.
	if response.TerminationCause != requestcontrol.TerminationCauseNatural && response.Usage.CompletionTokens == 0 {
		return &kvatlas.RouteReport{Event: kvatlas.RouteReport_EVENT_CANCELLED}
	}

	report, usage := &kvatlas.RouteReport{Event: kvatlas.RouteReport_EVENT_DONE}, response.Usage
	if usage.PromptTokens > 0 {
		report.PromptTokens, report.CompletionTokens = new(uint32(usage.PromptTokens)), new(uint32(usage.CompletionTokens))
	}
	if details := usage.PromptTokenDetails; details != nil {
		report.CachedTokens = new(uint32(details.CachedTokens))
	}
	return report
}
