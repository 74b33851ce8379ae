package kvatlas

import (
	"context"
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"
)

func TestWeightedTokensOfOldScorerMatchGoldenFile(t *testing.T) {
	golden, err := os.ReadFile("../golden/weighted-tokens.json")
	if os.IsNotExist(err) {
		t.Skip("needs a checkout")
	}
	var cases []struct {
		Name           string
		PromptTokens   uint32 `json:"prompt_tokens"`
		WeightedTokens uint32 `json:"weighted_tokens"`
		Result         map[string]any
	}
	check(t, json.Unmarshal(golden, &cases))

	for _, test := range cases {
		got := weightedTokens(&ScoreResponse{PromptTokens: test.PromptTokens}, rowOfJSON(t, test.Result))

		if got != test.WeightedTokens {
			t.Errorf("%s: got %d, want %d", test.Name, got, test.WeightedTokens)
		}
	}
}

// rowOfJSON reads a result of the HTTP API, whose enums have shorter names.
func rowOfJSON(t *testing.T, result map[string]any) *EndpointScore {
	for field, value := range result {
		if name, isEnum := value.(string); isEnum {
			result[field] = strings.ToUpper(field + "_" + name)
		}
	}
	text, err := json.Marshal(result)
	check(t, err)

	row := &EndpointScore{}
	check(t, protojson.Unmarshal(text, row))
	return row
}

func TestWeightedTokensOfOldScorerUseLengthOfRowsRendering(t *testing.T) {
	row := &EndpointScore{Address: "10.0.0.2", ReusableTokens: 200, Score: 0.25}
	rendering := &PromptRendering{Addresses: []string{row.Address}, PromptTokens: 400}
	response := &ScoreResponse{PromptTokens: 100, Renderings: []*PromptRendering{rendering}}

	if got := weightedTokens(response, row); got != 100 {
		t.Errorf("got %d, want 100", got)
	}
}

func TestConnectionFillsInWeightedTokensOfCallsAndStreams(t *testing.T) {
	scorer := NewScorerClient(dial(t, Config{Insecure: true}, startMock(t).address))

	called, err := scorer.Score(context.Background(), textRequest(""))
	check(t, err)
	stream, err := scorer.ScoreStream(context.Background())
	check(t, err)
	streamed, err := stream.Recv()
	check(t, err)

	for _, row := range []*EndpointScore{called.Endpoints[0], called.Peers[0], streamed.Endpoints[0]} {
		if row.GetWeightedTokens() != 32 {
			t.Errorf("got %v, want 32 weighted tokens", row)
		}
	}
}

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
