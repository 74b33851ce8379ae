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
	if match.MatchBlocks() != match.TotalBlocks() || uncached != 280 {
		t.Errorf("got %+v and %d uncached tokens, want a whole match, and the 288 new tokens to within half a block", match, uncached)
	}
}

func TestNewTokensReachThePrefillDeciderWhateverLlmdCounts(t *testing.T) {
	const cachedTokens, newTokens = 35_200, 1600
	result := &kvatlas.EndpointScore{WeightedTokens: new(uint32(cachedTokens)), ReusableTokens: cachedTokens}

	// The first count lacks earlier reasoning.
	for _, countedTokens := range []int{2400, 36_800, 80_000} {
		match := newLookup(responseWith(cachedTokens+newTokens, 16, result), countedTokens).match(result, 0)

		if got := countedTokens - match.CachedBlockCount()*match.BlockSizeTokens(); got != newTokens {
			t.Errorf("of %d counted tokens, got %d uncached ones, want %d", countedTokens, got, newTokens)
		}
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

func TestSharedEstimateIsAShareOfTheEstimatedPromptAndNeitherConfirmedNorDoubled(t *testing.T) {
	result := &kvatlas.EndpointScore{Trust: kvatlas.Trust_TRUST_SUSPECT, WeightedTokens: new(uint32(1600)), EstimatedTokens: 1600}
	response := responseWith(170, 16, result)
	response.PromptExtent, response.EstimatedPromptTokens = kvatlas.PromptExtent_PROMPT_EXTENT_UNTIL_MEDIA, 3200

	match := newLookup(response, 6400).match(result, 0)

	if match.MatchBlocks() != 200 || match.TotalBlocks() != 400 || match.ConfirmedCachedBlockCount() != 0 {
		t.Errorf("got %+v, want 200 of 400 blocks, and none confirmed", match)
	}
}

func TestMatchWithoutAResponseIsEmptyButUsable(t *testing.T) {
	match := newLookup(nil, 0).match(nil, 0)

	if match.MatchBlocks() != 0 || match.TotalBlocks() != 1 || match.CachedBlocksByTier() == nil {
		t.Errorf("got %+v, want 0 of 1 block, and tiers", match)
	}
}

func TestMatchIsRoundedToTheNearestBlock(t *testing.T) {
	const countedTokens = 1512
	result := &kvatlas.EndpointScore{WeightedTokens: new(uint32(1600)), ReusableTokens: 1600}

	match := newLookup(responseWith(1610, 16, result), countedTokens).match(result, 0)

	// 10 tokens are new. With 16 or more, llm-d's sample configuration would disaggregate.
	if uncached := countedTokens - match.CachedBlockCount()*match.BlockSizeTokens(); uncached != 8 {
		t.Errorf("got %d uncached tokens, want 8", uncached)
	}
}

func TestMatchOfSuspectEngineIsWholeIfItsHalfBeatsEveryTrustedEngine(t *testing.T) {
	const suspect, exact = kvatlas.Trust_TRUST_SUSPECT, kvatlas.Trust_TRUST_EXACT
	for name, test := range map[string]struct {
		otherTrust            kvatlas.Trust
		otherTokens           uint32
		wantBlocks, wantOther int
	}{
		"all are suspect":          {suspect, 800, 100, 100},
		"half beats an exact one":  {exact, 160, 100, 10},
		"half equals an exact one": {exact, 800, 50, 50},
	} {
		result := &kvatlas.EndpointScore{Trust: suspect, WeightedTokens: new(uint32(800)), ReusableTokens: 1600}
		other := &kvatlas.EndpointScore{Trust: test.otherTrust, WeightedTokens: &test.otherTokens}
		response := responseWith(1600, 16, result)
		response.Endpoints = append(response.Endpoints, other)

		found := newLookup(response, 1600)

		got, gotOther := found.match(result, 0).MatchBlocks(), found.match(other, 0).MatchBlocks()
		if got != test.wantBlocks || gotOther != test.wantOther {
			t.Errorf("%s: got %d and %d blocks, want %d and %d", name, got, gotOther, test.wantBlocks, test.wantOther)
		}
	}
}
