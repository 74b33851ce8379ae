package producer

import (
	"fmt"
	"testing"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/datalayer/attribute/prefix"

	"example.com/kvatlas"
)

// Prompts have this many tokens, by the scorer's count and by llm-d's.
const promptTokens = 6400

func exact(tokens uint32) *kvatlas.EndpointScore {
	return &kvatlas.EndpointScore{Trust: kvatlas.Trust_TRUST_EXACT, WeightedTokens: &tokens, ReusableTokens: tokens, MatchedTokens: tokens}
}

func limited(tokens uint32, trust kvatlas.Trust, reason kvatlas.TrustReason, phase kvatlas.LearningPhase) *kvatlas.EndpointScore {
	result := exact(tokens)
	result.Trust, result.TrustReason, result.Learning = trust, reason, phase
	if kvatlas.HasDoubtfulBlocks(result) {
		result.WeightedTokens = new(tokens / 2)
	}
	return result
}

func unheard(tokens uint32) *kvatlas.EndpointScore {
	result := limited(tokens, kvatlas.Trust_TRUST_SUSPECT, kvatlas.TrustReason_TRUST_REASON_UNHEARD, 0)
	result.UnheardMs = 1
	return result
}

// shared is the result of an endpoint without KV events.
func shared(tokens uint32) *kvatlas.EndpointScore {
	return &kvatlas.EndpointScore{Trust: kvatlas.Trust_TRUST_ESTIMATED, WeightedTokens: &tokens, EstimatedTokens: tokens}
}

// The endpoints are named "0", "1" and so on. The index does not know one whose result is nil.
func responseOf(results ...*kvatlas.EndpointScore) *kvatlas.ScoreResponse {
	response := &kvatlas.ScoreResponse{PromptTokens: promptTokens, State: kvatlas.ReplicaState_REPLICA_STATE_LIVE}
	for i, result := range results {
		if result != nil {
			result.Candidate = fmt.Sprint(i)
			response.Endpoints = append(response.Endpoints, result)
		}
	}
	return response
}

func estimated(tokens ...int) []candidate {
	candidates := make([]candidate, len(tokens))
	for i := range tokens {
		candidates[i] = candidate{url: fmt.Sprint(i), estimate: prefix.NewPrefixCacheMatchInfo(tokens[i]/64, promptTokens/64, 64)}
	}
	return candidates
}

func checkChoice(t *testing.T, got choice, source source, gap gap, tokens int) {
	t.Helper()
	matched := got.match.MatchBlocks() * got.match.BlockSizeTokens()
	if got.source != source || got.gap != gap || got.cachedTokens != tokens || matched != tokens {
		t.Errorf("got %+v with a match of %d tokens, want %d tokens from %s with the gap %s", got, matched, tokens, source, gap)
	}
}

func TestLongerEstimateCountsOnlyWhereEventsHaveAGap(t *testing.T) {
	const partial, suspect = kvatlas.Trust_TRUST_PARTIAL, kvatlas.Trust_TRUST_SUSPECT
	const linking, done = kvatlas.LearningPhase_LEARNING_PHASE_LINKING, kvatlas.LearningPhase_LEARNING_PHASE_DONE
	const upperBound = kvatlas.TrustReason_TRUST_REASON_UPPER_BOUND
	stale, late, silent := responseOf(exact(640)), responseOf(exact(640)), exact(640)
	stale.State, late.AgeMs, silent.Incarnation = kvatlas.ReplicaState_REPLICA_STATE_STALE, 2000, 1

	for name, test := range map[string]struct {
		response *kvatlas.ScoreResponse
		want     gap
	}{
		"Exact":              {responseOf(exact(640)), noGap},
		"Learned":            {responseOf(limited(640, partial, kvatlas.TrustReason_TRUST_REASON_LEARNED, done)), noGap},
		"UpperBound":         {responseOf(limited(640, suspect, upperBound, 0)), noGap},
		"FailedCall":         {nil, gapNoAnswer},
		"Stale":              {stale, gapStale},
		"LiveButLate":        {late, gapStale},
		"Unknown":            {responseOf(nil), gapNoEvents},
		"BeforeItsEvents":    {responseOf(silent), gapIncompleteEvents},
		"Unheard":            {responseOf(unheard(640)), gapIncompleteEvents},
		"Learning":           {responseOf(limited(640, partial, kvatlas.TrustReason_TRUST_REASON_LEARNING, linking)), gapIncompleteEvents},
		"LearningUpperBound": {responseOf(limited(640, suspect, upperBound, linking)), gapIncompleteEvents},
		"WholeBlocks":        {responseOf(limited(640, partial, kvatlas.TrustReason_TRUST_REASON_WHOLE_BLOCKS, done)), gapIncompleteEvents},
	} {
		t.Run(name, func(t *testing.T) {
			found := newLookup(test.response, promptTokens)

			longer, shorter := found.chooseAll(estimated(3200))["0"], found.chooseAll(estimated(64))["0"]

			if test.want == noGap {
				checkChoice(t, longer, fromEvents, noGap, 640)
			} else {
				checkChoice(t, longer, fromOwnEstimates, test.want, 3200)
			}
			if len(test.response.GetEndpoints()) > 0 {
				checkChoice(t, shorter, fromEvents, test.want, 640)
			}
		})
	}
}

func TestTextBeforeAPictureDoesNotHideTheEndpointWithTheBestOwnEstimate(t *testing.T) {
	untilPicture := func(results ...*kvatlas.EndpointScore) *lookup {
		response := responseOf(results...)
		response.PromptExtent = kvatlas.PromptExtent_PROMPT_EXTENT_UNTIL_MEDIA
		return newLookup(response, promptTokens)
	}

	// llm-d counts far fewer tokens for this system prompt than the engines do.
	common := untilPicture(exact(6336), exact(6336)).chooseAll(estimated(6080, 1280))
	checkChoice(t, common["0"], fromEvents, gapPartialPrompt, 6336)
	checkChoice(t, common["1"], fromOwnEstimates, gapPartialPrompt, 1280)

	// Another picker has routed the earlier turns.
	unseen := untilPicture(exact(640), exact(6336)).chooseAll(estimated(640, 640))
	checkChoice(t, unseen["1"], fromEvents, gapPartialPrompt, 6336)
}

func TestSharedEstimateCountsUnlessTheOwnKnowsARecentEndpointWithAsMuch(t *testing.T) {
	type want struct {
		source source
		tokens int
	}
	const own, theirs = fromOwnEstimates, fromSharedEstimates

	for name, test := range map[string]struct {
		shared [2]uint32
		own    []int
		want   [2]want
	}{
		"BegunAtAnotherPicker":     {[2]uint32{640, 5760}, []int{640, 640}, [2]want{{theirs, 640}, {theirs, 5760}}},
		"ContinuedAtAnotherPicker": {[2]uint32{5760, 640}, []int{1920, 640}, [2]want{{theirs, 5760}, {own, 640}}},
		"MovedByAnotherPicker":     {[2]uint32{1920, 5760}, []int{1920, 0}, [2]want{{theirs, 1920}, {theirs, 5760}}},
		"EvictedAtOneOfTwo":        {[2]uint32{5760, 5760}, []int{5760, 0}, [2]want{{theirs, 5760}, {own, 0}}},
		"RouteIsOnItsWay":          {[2]uint32{640, 640}, []int{5760, 640}, [2]want{{own, 5760}, {own, 640}}},
	} {
		t.Run(name, func(t *testing.T) {
			choices := newLookup(responseOf(shared(test.shared[0]), shared(test.shared[1])), promptTokens).chooseAll(estimated(test.own...))

			for i, want := range test.want {
				checkChoice(t, choices[fmt.Sprint(i)], want.source, gapNoEvents, want.tokens)
			}
		})
	}
}

func TestEndpointLosesItsMatchOnlyIfItIsBothUnheardAndUnscraped(t *testing.T) {
	candidates := estimated(3200, 3200, 3200)
	candidates[0].isUnscraped, candidates[2].isUnscraped = true, true

	choices := newLookup(responseOf(unheard(640), unheard(640), exact(640)), promptTokens).chooseAll(candidates)

	checkChoice(t, choices["0"], fromEvents, gapIncompleteEvents, 0)
	checkChoice(t, choices["1"], fromOwnEstimates, gapIncompleteEvents, 3200)
	checkChoice(t, choices["2"], fromEvents, noGap, 640)
}
