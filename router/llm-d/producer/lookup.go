package producer

import (
	"math"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/datalayer/attribute/prefix"

	"example.com/kvatlas"
)

// llm-d takes matches in blocks of any size. An engine's own size can exceed a thousand tokens, and
// rounding a scaled match to that would mislead the prefill decider.
const unitTokens = 16

// A scorer hears from its store every second, but calls itself stale only after 5 s. New chats would scatter until then.
const ageMaxMs = 1500

// lookup is what the index has said about one request.
type lookup struct {
	// By candidate. An endpoint without KV events has one only with an estimate.
	results map[string]*kvatlas.EndpointScore
	// The most weighted tokens of a result whose blocks are not in doubt.
	bestTrustedTokens uint32
	// Nil after a failed call, and before the model's first KV event.
	keys *kvatlas.RouteKeys
	// The scorer's count or estimate if it covers the whole prompt, and otherwise at least llm-d's.
	promptTokens int
	// llm-d's tokens for each of the engine's.
	scale float64
	// The tokens that an engine can cache of this prompt.
	cacheableTokens uint32
	// What the response leaves open at every endpoint.
	gap gap
	// Empty after a failed call, and from a scorer of version 0.6.0.
	ticket string
}

// The response is nil if there was no call, or if it failed. countedTokens is llm-d's length of the prompt.
func newLookup(response *kvatlas.ScoreResponse, countedTokens int) *lookup {
	found := &lookup{results: map[string]*kvatlas.EndpointScore{}, scale: 1, gap: gapOf(response), ticket: response.GetTicket()}

	// llm-d cannot choose among the data-parallel ranks behind one port, so the best stands for all.
	for _, result := range response.GetEndpoints() {
		if best := found.results[result.Candidate]; best == nil || result.GetWeightedTokens() > best.GetWeightedTokens() {
			found.results[result.Candidate] = result
		}
		if !kvatlas.HasDoubtfulBlocks(result) {
			found.bestTrustedTokens = max(found.bestTrustedTokens, result.GetWeightedTokens())
		}
	}
	if lists := response.GetRouteKeys(); len(lists) > 0 {
		found.keys = lists[0]
	}

	estimated := response.GetEstimatedPromptTokens()
	scored := max(response.GetPromptTokens(), estimated)
	if scored == 0 || (found.gap == gapPartialPrompt && estimated == 0) {
		found.promptTokens = max(int(scored), countedTokens)
		found.cacheableTokens = uint32(found.promptTokens)
		return found
	}

	found.promptTokens = int(scored)
	found.cacheableTokens = scored - scored%max(1, found.keys.GetBlockSize())
	// llm-d adds matches to its own count of the load, which by default is a quarter of the bytes.
	if countedTokens > 0 {
		found.scale = float64(countedTokens) / float64(scored)
	}
	return found
}

func gapOf(response *kvatlas.ScoreResponse) gap {
	switch {
	case response == nil:
		return gapNoAnswer
	case response.NoTokens != nil:
		return gapNoTokens
	case response.PromptExtent > kvatlas.PromptExtent_PROMPT_EXTENT_WHOLE:
		return gapPartialPrompt
	case response.State == kvatlas.ReplicaState_REPLICA_STATE_STALE || response.AgeMs > ageMaxMs:
		return gapStale
	}
	return noGap
}

// match describes one endpoint to llm-d. The result may be nil.
//
// Open prompts draw a request to their endpoint, but do not count as cached. Otherwise a decode
// engine would itself compute a prefix that a prefill engine is still computing for it.
func (l *lookup) match(result *kvatlas.EndpointScore, openTokens uint32) *prefix.PrefixCacheMatchInfo {
	reusable, onGPU := result.GetReusableTokens(), result.GetByMedium().GetGpu()

	// Without this map, llm-d would fetch blocks from a peer that has them only on its GPU.
	tiers := map[string]int{"gpu": l.units(onGPU), "cpu": l.units(result.GetServableTokens())}
	// llm-d takes the longest other tier, less the GPU's, for the tokens that the engine would load.
	if reusable > onGPU {
		tiers["offloaded"] = l.units(reusable)
	}

	total := max(1, l.units(l.cacheableTokens))
	return prefix.NewPrefixCacheMatchInfo(min(total, l.units(l.weightedTokens(result)+openTokens)), total, unitTokens).
		WithCachedBlockCount(l.cachedUnits(cachedTokens(result))).
		WithConfirmedCachedBlockCount(l.units(reusable - min(reusable, result.GetSpeculativeTokens()))).
		WithCachedBlocksByTier(tiers)
}

// weightedTokens undoes the halving of a suspect result by the rule of [kvatlas.Matches]. Half a match
// never passes llm-d's affinity filter, so conversations would scatter whenever all engines are suspect.
func (l *lookup) weightedTokens(result *kvatlas.EndpointScore) uint32 {
	tokens := result.GetWeightedTokens()
	if kvatlas.HasDoubtfulBlocks(result) && !isEstimated(result) && tokens > l.bestTrustedTokens {
		return 2 * tokens
	}
	return tokens
}

// isEstimated reports whether the result's weighted tokens come from reported routes.
func isEstimated(result *kvatlas.EndpointScore) bool {
	return result.GetEstimatedTokens() > 0 && result.EstimatedTokens >= result.GetWeightedTokens()
}

func cachedTokens(result *kvatlas.EndpointScore) uint32 {
	return max(result.GetReusableTokens(), result.GetEstimatedTokens())
}

// cachedUnits is llm-d's count of the prompt less the engine's new tokens, which the prefill decider
// gets back by its subtraction. Scaling would hide them, because llm-d does not count earlier reasoning.
func (l *lookup) cachedUnits(cached uint32) int {
	if cached == 0 {
		return 0
	}
	countedTokens, newTokens := float64(l.promptTokens)*l.scale, float64(max(0, l.promptTokens-int(cached)))
	return int(math.Round(max(0, countedTokens-newTokens) / unitTokens))
}

func (l *lookup) units(tokens uint32) int {
	return int(math.Round(float64(tokens) * l.scale / unitTokens))
}
