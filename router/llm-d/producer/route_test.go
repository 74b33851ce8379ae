package producer

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requestcontrol"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"google.golang.org/protobuf/proto"

	"example.com/kvatlas"
)

func TestRouteReportsChoiceThenEndWhetherTheTicketComesEarlyOrLate(t *testing.T) {
	end := &requestcontrol.Response{
		EndOfStream:      true,
		TerminationCause: requestcontrol.TerminationCauseNatural,
		Usage: requesthandling.Usage{
			PromptTokens: 40, CompletionTokens: 2, PromptTokenDetails: &requesthandling.PromptTokenDetails{CachedTokens: 32},
		},
	}
	want := &kvatlas.RouteReport{
		Ticket: "ticket", Endpoint: "decode", Prefill: "prefill", Event: kvatlas.RouteReport_EVENT_DONE,
		PromptTokens: new(uint32(40)), CachedTokens: new(uint32(32)), CompletionTokens: new(uint32(2)),
		FirstTokenMs: new(uint32(1000)), DurationMs: new(uint32(2000)),
	}

	for _, isLate := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			var got []*kvatlas.RouteReport
			r := &route{report: func(report *kvatlas.RouteReport) { got = append(got, report) }, endpoint: "decode", prefill: "prefill", sentAt: time.Now()}

			if !isLate {
				r.begin("ticket")
			}
			for _, chunk := range []*requestcontrol.Response{{StartOfStream: true}, end} {
				time.Sleep(time.Second)
				r.observe(chunk)
			}
			if isLate {
				r.begin("ticket")
			}

			if len(got) != 2 || got[0].Event != kvatlas.RouteReport_EVENT_SENT || got[0].Prefill != "prefill" || !proto.Equal(got[1], want) {
				t.Errorf("got %v, want the choice and %v", got, want)
			}
		})
	}
}

func TestRouteTellsFailuresAndAbortsApartAndInventsNoUsage(t *testing.T) {
	const natural, disconnect = requestcontrol.TerminationCauseNatural, requestcontrol.TerminationCauseClientDisconnect
	for _, test := range []struct {
		status string
		cause  requestcontrol.TerminationCause
		want   *kvatlas.RouteReport
	}{
		{"200", natural, &kvatlas.RouteReport{Event: kvatlas.RouteReport_EVENT_DONE}},
		{"503", natural, &kvatlas.RouteReport{Event: kvatlas.RouteReport_EVENT_FAILED, Status: 503}},
		{"200", disconnect, &kvatlas.RouteReport{Event: kvatlas.RouteReport_EVENT_CANCELLED}},
		{"", disconnect, &kvatlas.RouteReport{Event: kvatlas.RouteReport_EVENT_CANCELLED}},
	} {
		got := reportOfEnd(&requestcontrol.Response{Headers: map[string]string{":status": test.status}, TerminationCause: test.cause})

		if !proto.Equal(got, test.want) {
			t.Errorf("status %q and %s: got %v, want %v", test.status, test.cause, got, test.want)
		}
	}
}

func TestRouteIsDoneIfItsClientLeavesAfterTheFinalUsage(t *testing.T) {
	for completionTokens, want := range map[int]*kvatlas.RouteReport{
		0: {Event: kvatlas.RouteReport_EVENT_CANCELLED},
		1: {Event: kvatlas.RouteReport_EVENT_DONE, PromptTokens: new(uint32(40)), CompletionTokens: new(uint32(1))},
	} {
		got := reportOfEnd(&requestcontrol.Response{
			TerminationCause: requestcontrol.TerminationCauseClientDisconnect,
			Usage:            requesthandling.Usage{PromptTokens: 40, CompletionTokens: completionTokens},
		})

		if !proto.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}
