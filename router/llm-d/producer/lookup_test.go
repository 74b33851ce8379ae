package producer

import (
	"maps"
	"testing"

	"example.com/kvatlas"
)

const engine = "http://10.0.0.1:8000"

func responseWith(promptTokens, blockSize uint32, result *kvatlas.EndpointScore) *kvatlas.ScoreResponse {
	result.Candidate = engine
	return &kvatlas.ScoreResponse{
		PromptTokens: promptTokens,
		RouteKeys:    []*kvatlas.RouteKeys{{BlockSize: blockSize}},
		Endpoints:    []*kvatlas.EndpointScore{result},
	}
}

func TestMatchTellsWeightedCachedConfirmedAndServableTokensApart(t *testing.T) {
	found := newLookup(responseWith(1600, 16, &kvatlas.EndpointScore{
		WeightedTokens:    new(uint32(640)),
		ReusableTokens:    800,
		SpeculativeTokens: 16,
		ServableTokens:    480,
		ByMedium:          &kvatlas.MediumTokens{Gpu: 160, Cpu: 320, Disk: 320},
	}), 1600)

	match := found.match(found.results[engine], 32)

	got := [...]int{match.TotalBlocks(), match.MatchBlocks(), match.CachedBlockCount(), match.ConfirmedCachedBlockCount()}
	if want := [...]int{100, 42, 50, 49}; got != want {
		t.Errorf("got the total, matched, cached and confirmed blocks %v, want %v", got, want)
	}
	if want := map[string]int{"gpu": 10, "cpu": 30, "offloaded": 50}; !maps.Equal(match.CachedBlocksByTier(), want) {
		t.Errorf("got the tiers %v, want %v", match.CachedBlocksByTier(), want)
	}
}

func TestMatchOfAllLargeBlocksIsWholeAndLeavesOnlyTheTailUncached(t *testing.T) {
	const countedTokens = 3000
	result := &kvatlas.EndpointScore{WeightedTokens: new(uint32(2112)), ReusableTokens: 2112}

	match := newLookup(responseWith(2400, 1056, result), countedTokens).match(result, 0)

	uncached := countedTokens - match.CachedBlockCount()*match.BlockSizeTokens()
	if match.MatchBlocks() != match.TotalBlocks() || uncached != 360 {
		t.Errorf("got %+v and %d uncached tokens, want a whole match and 360", match, uncached)
	}
}

func TestMatchUpToAnImageIsAShareOfTheWholePrompt(t *testing.T) {
	result := &kvatlas.EndpointScore{WeightedTokens: new(uint32(160)), ReusableTokens: 160}
	response := responseWith(170, 16, result)
	response.PromptExtent = kvatlas.PromptExtent_PROMPT_EXTENT_UNTIL_MEDIA

	match := newLookup(response, 1600).match(result, 0)

	if match.MatchBlocks() != 10 || match.TotalBlocks() != 100 {
		t.Errorf("got %+v, want 10 of 100 blocks", match)
	}
}

func TestMatchWithoutAResponseIsEmptyButUsable(t *testing.T) {
	match := newLookup(nil, 0).match(nil, 0)

	if match.MatchBlocks() != 0 || match.TotalBlocks() != 1 || match.CachedBlocksByTier() == nil {
		t.Errorf("got %+v, want 0 of 1 block, and tiers", match)
	}
}
