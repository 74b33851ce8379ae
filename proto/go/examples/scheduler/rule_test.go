package main

import (
	"encoding/json"
	"os"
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
		PromptTokens uint32   `json:"prompt_tokens"`
		Weighted     []uint32 `json:"weighted_tokens"`
		Matched      []uint32 `json:"matched_tokens"`
		OpenRequests []int    `json:"open_requests"`
		Chosen       int
	}
	if err := json.Unmarshal(golden, &cases); err != nil {
		t.Fatal(err)
	}

	for _, test := range cases {
		r, tokens := newRule(), map[string]uint32{}
		if test.Matched == nil {
			test.Matched = test.Weighted
		}
		for i, weighted := range test.Weighted {
			result := &kvatlas.EndpointScore{WeightedTokens: &weighted, MatchedTokens: test.Matched[i]}
			tokens[strconv.Itoa(i)] = worth(result, test.PromptTokens)
			r.openRequests[strconv.Itoa(i)] = test.OpenRequests[i]
		}

		if got := r.choose(tokens, test.PromptTokens, nil).engine; got != strconv.Itoa(test.Chosen) {
			t.Errorf("%s: got engine %s, want %d", test.Name, got, test.Chosen)
		}
	}
}

func TestRuleKeepsBurstOnOneDocumentTogetherAndThenForgetsIt(t *testing.T) {
	r := newRule()

	var choices []choice
	for question := range uint64(8) {
		keys := &kvatlas.RouteKeys{BlockSize: 16, Keys: []uint64{101, 102, 103, question}}
		choices = append(choices, r.choose(map[string]uint32{"a": 0, "b": 0, "c": 0}, 70, keys))
	}
	if open := r.openRequests[choices[0].engine]; open != 8 {
		t.Errorf("got %d requests at the first one's engine, want 8", open)
	}

	for _, done := range choices {
		r.finish(done)
	}
	if open := r.openRequests[choices[0].engine]; open != 0 || len(r.sentTo) != 0 {
		t.Errorf("got %d open requests and %d keys, want none", open, len(r.sentTo))
	}
}
