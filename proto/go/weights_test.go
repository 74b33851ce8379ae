package kvatlas

import (
	"slices"
	"testing"
)

func TestWeightedMatchesRankReadyRowsByScorersOwnNumber(t *testing.T) {
	row := func(address string, reusable, weighted uint32) *EndpointScore {
		return &EndpointScore{Address: address, ReusableTokens: reusable, WeightedTokens: new(weighted)}
	}
	response := &ScoreResponse{Endpoints: []*EndpointScore{
		row("stopped", 999, 999), row("on disk", 800, 400), row("weight 0", 800, 0), row("hybrid", 0, 720),
	}}

	var got []string
	for _, match := range WeightedMatches(response, func(row *EndpointScore) bool { return row.Address != "stopped" }) {
		got = append(got, match.String())
	}

	if want := []string{"hybrid rank 0: 720 tokens", "on disk rank 0: 400 tokens"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
