package tests

import (
	"context"
	"errors"
	"sync"
	"testing"
)

// A frozen engine stands for one with a queue: its requests stay open, and cause no KV events.

func TestBurstOnOneDocumentStaysAtOneEngine(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	p := f.startPicker(t, f.plugin()+affinityFilter)
	document := newText(600)
	routed := p.metric(t, routedRequests)

	f.simulator.freeze()
	answers, failures := make([]answer, 8), make([]error, 8)
	var group sync.WaitGroup
	for i := range answers {
		group.Go(func() { answers[i], failures[i] = chat(document+" "+newText(20)).send(t.Context(), p.address) })
		p.awaitMetric(t, routedRequests, routed+i+1)
	}
	f.simulator.thaw()
	group.Wait()

	check(t, errors.Join(failures...))
	for _, got := range answers {
		if got.engine != answers[0].engine {
			t.Fatalf("got %+v, want one engine", answers)
		}
	}
	p.awaitMetric(t, openBlocks, 0)
}

func TestAbortedRequestsLeaveNoOpenBlocks(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1, "--speed", "1")
	p := f.startPicker(t, f.plugin()+disaggregation)

	t.Run("BeforeTheResponse", func(t *testing.T) {
		f.simulator.freeze()
		defer f.simulator.thaw()
		routed := p.metric(t, routedRequests)
		ctx, abort := context.WithCancel(t.Context())
		for range 4 {
			// Clients can repeat an ID.
			go newChat().withHeader("x-request-id", "same").send(ctx, p.address)
		}
		p.awaitMetric(t, routedRequests, routed+4)
		if p.metric(t, openBlocks) == 0 {
			t.Error("no block was open")
		}

		abort()

		p.awaitMetric(t, openBlocks, 0)
	})

	t.Run("DuringTheStream", func(t *testing.T) {
		endless := newChat().with(`"stream": true, "ignore_eos": true, "max_completion_tokens": 200000`)
		response, err := endless.open(t.Context(), p.address)
		check(t, err)
		_, err = response.Body.Read(make([]byte, 1))
		check(t, err)
		if p.metric(t, openBlocks) == 0 {
			t.Error("no block was open")
		}

		response.Body.Close()

		p.awaitMetric(t, openBlocks, 0)
	})
}
