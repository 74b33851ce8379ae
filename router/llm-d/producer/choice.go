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
	fromEvents source = "events"
	// From the routes that all pickers have reported.
	fromSharedEstimates source = "shared_estimates"
	// From llm-d's estimator, which knows only this picker's routes.
	fromOwnEstimates source = "own_estimates"

	noGap               gap = "none"
	gapTrial            gap = "trial"
	gapUnsupported      gap = "unsupported_request"
	gapNoAnswer         gap = "no_answer"
	gapStale            gap = "stale"
	gapNoTokens         gap = "no_tokens"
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

// favorite is the endpoint with the best own estimate.
type favorite struct {
	ownBlocks int
	// The index's match there. Of several such endpoints, the least.
	indexTokens uint32
}

// chooseAll returns the choices by the candidates' URLs.
func (l *lookup) chooseAll(candidates []candidate) map[string]choice {
	favorite := l.favoriteOf(candidates)

	choices := make(map[string]choice, len(candidates))
	for _, c := range candidates {
		choices[c.url] = l.choose(c, favorite)
	}
	return choices
}

// choose decides between the index and llm-d's own estimate. Complete events also prove that a block is gone.
// With a gap they prove only what they list, so the longer match counts.
func (l *lookup) choose(c candidate, favorite favorite) choice {
	result := l.results[c.url]
	gap := l.gapAt(result)
	index := choice{l.match(result, c.openTokens), fromEvents, gap, int(cachedTokens(result))}
	if isEstimated(result) {
		index.source = fromSharedEstimates
	}
	own := choice{c.estimate, fromOwnEstimates, gap, l.estimatedTokens(c.estimate)}

	// Shared estimates can outlast an engine's cache, and then list every engine that once had a popular prefix, while llm-d's
	// list the recent ones. And a system prompt that every engine holds must not hide which of them has the picture after it.
	isGuess := isEstimated(result) || gap == gapPartialPrompt
	isOutranked := c.estimate.MatchBlocks() < favorite.ownBlocks && l.indexTokens(c) <= favorite.indexTokens

	switch {
	case l.isDown(c):
		// With a match, it could be the only endpoint that passes llm-d's affinity filter.
		return choice{l.match(nil, 0), fromEvents, gap, 0}
	case gap == noGap:
		return index
	case result == nil, isGuess && isOutranked, share(own.match) > share(index.match):
		return own
	}
	return index
}

func (l *lookup) gapAt(result *kvatlas.EndpointScore) gap {
	switch {
	case l.gap != noGap:
		return l.gap
	case result == nil || result.Trust == kvatlas.Trust_TRUST_ESTIMATED:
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

func (l *lookup) favoriteOf(candidates []candidate) favorite {
	best := favorite{ownBlocks: -1}
	for _, c := range candidates {
		blocks, tokens := c.estimate.MatchBlocks(), l.indexTokens(c)
		if !l.isDown(c) && (blocks > best.ownBlocks || (blocks == best.ownBlocks && tokens < best.indexTokens)) {
			best = favorite{blocks, tokens}
		}
	}
	return best
}

func (l *lookup) indexTokens(c candidate) uint32 {
	result := l.results[c.url]
	return max(result.GetMatchedTokens(), result.GetEstimatedTokens()) + c.openTokens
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
