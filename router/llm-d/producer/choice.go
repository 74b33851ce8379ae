package producer

import (
	"math"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/datalayer/attribute/prefix"

	"example.com/kvatlas"
)

// source and gap are labels of a metric.
type (
	source string
	// gap says why KV events alone do not decide a match.
	gap string
)

const (
	fromEvents    source = "events"
	fromEstimates source = "estimates"

	noGap               gap = "none"
	gapTrial            gap = "trial"
	gapUnsupported      gap = "unsupported_request"
	gapNoAnswer         gap = "no_answer"
	gapStale            gap = "stale"
	gapPartialPrompt    gap = "partial_prompt"
	gapNoEvents         gap = "no_events"
	gapIncompleteEvents gap = "incomplete_events"
)

// candidate is what the picker itself knows of an endpoint.
type candidate struct {
	url      string
	estimate *prefix.PrefixCacheMatchInfo
	// By so many tokens, the endpoint's open requests continue the index's match.
	openTokens uint32
	// llm-d gets the metrics of other endpoints, and not those of this one.
	isUnscraped bool
}

// choice is the match that llm-d gets for one endpoint.
type choice struct {
	match  *prefix.PrefixCacheMatchInfo
	source source
	gap    gap
	// In the unit of the lookup's promptTokens.
	cachedTokens int
}

// chooseAll returns the choices by the candidates' URLs.
func (l *lookup) chooseAll(candidates []candidate) map[string]choice {
	favoriteTokens := l.tokensAtBestEstimate(candidates)

	choices := make(map[string]choice, len(candidates))
	for _, c := range candidates {
		choices[c.url] = l.choose(c, favoriteTokens)
	}
	return choices
}

// choose decides between KV events and llm-d's estimate. Complete events also prove that a block is gone.
// With a gap they prove only what they list, so the longer match counts.
func (l *lookup) choose(c candidate, favoriteTokens uint32) choice {
	result := l.results[c.url]
	gap := l.gapAt(result)
	events := choice{l.match(result, c.openTokens), fromEvents, gap, int(result.GetReusableTokens())}
	estimate := choice{c.estimate, fromEstimates, gap, l.estimatedTokens(c.estimate)}

	switch {
	case l.isDown(c):
		// With a match, it could be the only endpoint that passes llm-d's affinity filter.
		return choice{l.match(nil, 0), fromEvents, gap, 0}
	case gap == noGap:
		return events
	case result == nil:
		return estimate
	case gap == gapPartialPrompt && l.matchedTokens(c) <= favoriteTokens:
		// The scored part's share of the prompt is a guess. A system prompt that every engine
		// holds must not hide which of them has the picture after it.
		return estimate
	case share(estimate.match) > share(events.match):
		return estimate
	}
	return events
}

func (l *lookup) gapAt(result *kvatlas.EndpointScore) gap {
	switch {
	case l.gap != noGap:
		return l.gap
	case result == nil:
		return gapNoEvents
	case !isComplete(result):
		return gapIncompleteEvents
	}
	return noGap
}

// isComplete reports whether the endpoint lacks every block that the index does not list.
// The rule is `is_proven_complete` of proto/api, by which KVAtlas's own picker routes.
func isComplete(result *kvatlas.EndpointScore) bool {
	if result.Incarnation > 0 && result.LastEventUs == 0 {
		return false
	}

	isLearned := result.Learning == kvatlas.LearningPhase_LEARNING_PHASE_DONE
	hasMissedNothing := result.Learning == kvatlas.LearningPhase_LEARNING_PHASE_UNSPECIFIED
	switch result.TrustReason {
	case kvatlas.TrustReason_TRUST_REASON_UPPER_BOUND, kvatlas.TrustReason_TRUST_REASON_UNREPORTED_REMOVALS:
		return hasMissedNothing || isLearned
	case kvatlas.TrustReason_TRUST_REASON_WHOLE_BLOCKS, kvatlas.TrustReason_TRUST_REASON_UNREPORTED_BLOCKS:
		return false
	}
	return (result.Trust == kvatlas.Trust_TRUST_EXACT && hasMissedNothing) || (result.Trust == kvatlas.Trust_TRUST_PARTIAL && isLearned)
}

// isDown needs both signs, because an engine can serve without an ingestor, and a busy one has slow metrics.
func (l *lookup) isDown(c candidate) bool {
	result := l.results[c.url]
	return c.isUnscraped && (result.GetUnheardMs() > 0 || result.GetTrustReason() == kvatlas.TrustReason_TRUST_REASON_UNHEARD)
}

// tokensAtBestEstimate returns the index's match at the endpoint that the estimates favor. Of several, the least.
func (l *lookup) tokensAtBestEstimate(candidates []candidate) uint32 {
	bestBlocks, tokens := -1, uint32(0)
	for _, c := range candidates {
		blocks := c.estimate.MatchBlocks()
		if !l.isDown(c) && (blocks > bestBlocks || (blocks == bestBlocks && l.matchedTokens(c) < tokens)) {
			bestBlocks, tokens = blocks, l.matchedTokens(c)
		}
	}
	return tokens
}

func (l *lookup) matchedTokens(c candidate) uint32 {
	return l.results[c.url].GetMatchedTokens() + c.openTokens
}

// An estimate also counts the prompt's last, partial block.
func (l *lookup) estimatedTokens(estimate *prefix.PrefixCacheMatchInfo) int {
	tokens := float64(estimate.MatchBlocks()*estimate.BlockSizeTokens()) / l.scale
	return min(l.promptTokens, int(math.Round(tokens)))
}

// Matches compare by their shares, as in llm-d's filter, because an estimate covers only the start of a long prompt.
func share(match *prefix.PrefixCacheMatchInfo) float64 {
	return float64(match.MatchBlocks()) / float64(max(1, match.TotalBlocks()))
}
