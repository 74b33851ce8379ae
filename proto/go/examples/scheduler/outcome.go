package main

import (
	"net/http"
	"regexp"
	"strconv"

	"example.com/kvatlas"
)

// Engines write the usage near the end of a response, whether it is streamed or not.
const tailBytes = 2048

var usageField = regexp.MustCompile(`"(prompt|cached|completion)_tokens": ?(\d+)`)

// outcome passes a response on, and keeps what its report needs.
type outcome struct {
	http.ResponseWriter
	status int
	tail   []byte
	// The client has not left, and the engine has not broken off.
	isComplete bool
}

func (o *outcome) WriteHeader(status int) {
	o.status = status
	o.ResponseWriter.WriteHeader(status)
}

func (o *outcome) Write(chunk []byte) (int, error) {
	o.tail = append(o.tail, chunk...)
	o.tail = o.tail[max(0, len(o.tail)-tailBytes):]
	return o.ResponseWriter.Write(chunk)
}

// Unwrap lets the proxy flush a stream.
func (o *outcome) Unwrap() http.ResponseWriter { return o.ResponseWriter }

func (o *outcome) report(ticket, engine string) *kvatlas.RouteReport {
	report := &kvatlas.RouteReport{Ticket: ticket, Endpoint: engine, Event: kvatlas.RouteReport_EVENT_DONE}
	switch {
	case !o.isComplete:
		report.Event = kvatlas.RouteReport_EVENT_CANCELLED
	case o.status >= http.StatusBadRequest:
		report.Event, report.Status = kvatlas.RouteReport_EVENT_FAILED, uint32(o.status)
	default:
		usage := map[string]*uint32{}
		for _, field := range usageField.FindAllStringSubmatch(string(o.tail), -1) {
			tokens, _ := strconv.ParseUint(field[2], 10, 32)
			usage[field[1]] = new(uint32(tokens))
		}
		report.PromptTokens, report.CachedTokens, report.CompletionTokens = usage["prompt"], usage["cached"], usage["completion"]
	}
	return report
}
