package tests

import (
	"fmt"
	"testing"
)

func (f *fleet) trialPlugin() string {
	return plugin(f.parameters() + ", timeout: 5m, trial: true")
}

// checkRequestsReturn sends new prompts, and then each again, in an order that ties in turn do not give.
func (p *picker) checkRequestsReturn(t *testing.T, gap string, newRequest func() request) {
	t.Helper()
	sources := fmt.Sprintf(`%s{gap=%q`, requests, gap)
	counted, routed := p.metric(t, sources), p.metric(t, routedRequests)

	var prompts []request
	var engines []int
	for i := range engineCount {
		prompts = append(prompts, newRequest())
		engines = append(engines, p.send(t, prompts[i]).engine)
	}
	for _, i := range enginesOutOfTurn {
		if got, predicted := p.predict(t, prompts[i]); got.engine != engines[i] || predicted == 0 {
			t.Errorf("got %+v and a prediction of %d tokens, want a hit at engine %d", got, predicted, engines[i])
		}
	}

	sent := engineCount + len(enginesOutOfTurn)
	if counted, routed = p.metric(t, sources)-counted, p.metric(t, routedRequests)-routed; counted != sent || routed != sent {
		t.Errorf("got %d requests in %s and %d in llm-d's histogram, want %d in each", counted, sources, routed, sent)
	}
}

func TestEstimatesKeepPromptsAtTheirEnginesWhereTheIndexCannot(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	p := f.startPicker(t, f.plugin()+affinityFilter)

	t.Run("AfterAPicture", func(t *testing.T) {
		p.checkRequestsReturn(t, "partial_prompt", func() request { return chatWithPictures(1, 4) })
	})

	t.Run("WithoutAScorer", func(t *testing.T) {
		earlier := newChat()
		engine := p.send(t, earlier).engine
		f.scorers[0].kill()

		if got, predicted := p.predict(t, earlier); got.engine != engine || predicted == 0 {
			t.Errorf("a prompt from before the outage: got %+v and a prediction of %d tokens, want engine %d", got, predicted, engine)
		}
		p.checkRequestsReturn(t, "no_answer", newChat)
	})
}

func TestTrialRoutesByEstimatesAndCountsWhatTheyMiss(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	p := f.startPicker(t, f.trialPlugin()+affinityFilter)

	t.Run("PromptThatHasMovedPastThePicker", func(t *testing.T) {
		// The estimates lead to the engine that has the beginning, and the index knows one with the whole prompt.
		beginning := newText(1000)
		first := p.send(t, chat(beginning))
		whole := chat(beginning + " " + newText(100))
		f.cache(t, first.engine, chat(beginning))
		f.cache(t, (first.engine+1)%engineCount, whole)
		p.awaitMetric(t, calls, p.metric(t, routedRequests))
		const missedTokens = trialTokens + `{kind="missed"`
		missed := p.metric(t, missedTokens)

		// Otherwise the request's own KV events could overtake the call.
		f.simulator.freeze()
		var got answer
		answered := make(chan error, 1)
		go func() {
			var err error
			got, err = whole.send(t.Context(), p.address)
			answered <- err
		}()
		eventually(t, func() error {
			if p.metric(t, missedTokens) < missed+100 {
				return fmt.Errorf("%s has not grown by 100", missedTokens)
			}
			return nil
		})
		f.simulator.thaw()
		check(t, <-answered)

		want := (got.promptTokens-1)/blockSize*blockSize - got.cachedTokens
		if missed = p.metric(t, missedTokens) - missed; got.engine != first.engine || missed != want {
			t.Errorf("got %+v and %d missed tokens, want engine %d and %d", got, missed, first.engine, want)
		}
	})

	// A request that waited for its call would outlast the client's patience.
	t.Run("WhileTheScorerIsFrozen", func(t *testing.T) {
		f.scorers[0].freeze()

		p.checkRequestsReturn(t, "trial", newChat)
	})
}
