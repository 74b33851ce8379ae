package producer

import (
	"context"

	"example.com/kvatlas"
)

// Each call holds its prompt. Further calls are skipped.
const trialCallsMax = 256

// trial compares llm-d's decisions with the index, and changes none of them.
type trial struct {
	index   *index
	metrics *metrics
	calls   chan struct{}
}

// trialTokens divides the tokens of a prompt.
type trialTokens struct {
	// At the chosen endpoint.
	cached int
	// At another endpoint, where the estimates did not expect them.
	missed int
	// Beyond those, by the shared estimates. The engine may have evicted them.
	estimated int
	other     int
}

func newTrial(index *index, metrics *metrics) *trial {
	return &trial{index: index, metrics: metrics, calls: make(chan struct{}, trialCallsMax)}
}

// compare does not wait for the call. If the request's own KV events overtake it, the trial understates the gain.
func (t *trial) compare(
	ctx context.Context, query *kvatlas.ScoreRequest, countedTokens int, candidates []candidate, chosen string, route *route,
) {
	select {
	case t.calls <- struct{}{}:
	default:
		t.metrics.recordSkippedCall()
		return
	}

	go func() {
		defer func() { <-t.calls }()
		if response := t.index.score(context.WithoutCancel(ctx), query); response != nil {
			route.begin(response.Ticket)
			t.metrics.recordTrial(divideTokens(newLookup(response, countedTokens), candidates, chosen))
		}
	}()
}

func divideTokens(found *lookup, candidates []candidate, chosen string) trialTokens {
	chosenBlocks := 0
	for _, c := range candidates {
		if c.url == chosen {
			chosenBlocks = c.estimate.MatchBlocks()
		}
	}

	choices := found.chooseAll(candidates)
	cached := min(found.promptTokens, choices[chosen].cachedTokens)
	known, proven, shared := cached, cached, cached
	for _, c := range candidates {
		tokens := min(found.promptTokens, choices[c.url].cachedTokens)
		// llm-d has left this endpoint for its load or its role, and would do so with the index too.
		if c.estimate.MatchBlocks() > chosenBlocks {
			known = max(known, tokens)
		}
		if choices[c.url].source == fromEvents && !kvatlas.HasDoubtfulBlocks(found.results[c.url]) {
			proven = max(proven, tokens)
		}
		if choices[c.url].source == fromSharedEstimates {
			shared = max(shared, tokens)
		}
	}

	missed, estimated := max(0, proven-known), max(0, shared-max(known, proven))
	return trialTokens{cached: cached, missed: missed, estimated: estimated, other: found.promptTokens - cached - missed - estimated}
}
