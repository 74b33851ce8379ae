package main

import (
	"encoding/json"
	"os"
	"slices"
	"strconv"
	"testing"

	"example.com/kvatlas"
)

// The Python example is held against the same file.
func TestRuleMatchesGoldenFile(t *testing.T) {
	golden, err := os.ReadFile("../../../golden/rule.json")
	if os.IsNotExist(err) {
		t.Skip("needs a checkout")
	}
	var cases []struct {
		Name         string
		PromptTokens uint32    `json:"prompt_tokens"`
		Weighted     []uint32  `json:"weighted_tokens"`
		Matched      []uint32  `json:"matched_tokens"`
		OpenRequests []int     `json:"open_requests"`
		RecentTokens []float64 `json:"recent_tokens"`
		Chosen       int
	}
	if err := json.Unmarshal(golden, &cases); err != nil {
		t.Fatal(err)
	}

	for _, test := range cases {
		r, results := newRule(), map[string]*kvatlas.EndpointScore{}
		for i, weighted := range test.Weighted {
			engine := strconv.Itoa(i)
			results[engine] = &kvatlas.EndpointScore{WeightedTokens: &weighted, MatchedTokens: test.Matched[i]}
			r.load[engine], r.recentTokens[engine] = test.OpenRequests[i], test.RecentTokens[i]
		}

		if got := r.choose(results, test.PromptTokens, nil).engine; got != strconv.Itoa(test.Chosen) {
			t.Errorf("%s: got engine %s, want %d", test.Name, got, test.Chosen)
		}
	}
}

func TestRuleKeepsBurstOnOneDocumentTogetherAndThenForgetsIt(t *testing.T) {
	r := newRule()
	var document []uint64
	for key := range uint64(100) {
		document = append(document, 100+key)
	}

	var choices []choice
	for question := range uint64(8) {
		keys := &kvatlas.RouteKeys{BlockSize: 16, Keys: append(slices.Clone(document), question)}
		choices = append(choices, r.choose(map[string]*kvatlas.EndpointScore{"a": nil, "b": nil, "c": nil}, 1630, keys))
	}
	if open := r.load[choices[0].engine]; open != 8 {
		t.Errorf("got %d requests at the first one's engine, want 8", open)
	}

	for _, done := range choices {
		r.finish(done)
	}
	if open := r.load[choices[0].engine]; open != 0 || r.open.Blocks() != 0 {
		t.Errorf("got %d open requests and %d keys, want none", open, r.open.Blocks())
	}
}
