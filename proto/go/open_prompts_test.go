package kvatlas

import "testing"

func TestOpenPromptsContinueTheMatchOfTheirEngineUpToTheFirstOtherBlock(t *testing.T) {
	var open OpenPrompts
	oneBlock := &EndpointScore{MatchedTokens: 16}
	open.Add("a", oneBlock, &RouteKeys{BlockSize: 16, Keys: []uint64{1, 2, 3, 4, 5}})

	asked := &RouteKeys{BlockSize: 16, Keys: []uint64{1, 2, 3, 9, 5}}
	for name, test := range map[string]struct{ got, want uint32 }{
		"after the match":        {open.Tokens("a", oneBlock, asked), 32},
		"after an evicted block": {open.Tokens("a", nil, asked), 0},
		"after the last key":     {open.Tokens("a", &EndpointScore{MatchedTokens: 160}, asked), 0},
		"after an estimate":      {open.Tokens("a", &EndpointScore{EstimatedTokens: 40}, asked), 16},
		"at another engine":      {open.Tokens("b", oneBlock, asked), 0},
		"without keys":           {open.Tokens("a", oneBlock, nil), 0},
	} {
		if test.got != test.want {
			t.Errorf("%s: got %d tokens, want %d", name, test.got, test.want)
		}
	}
}

func TestOpenPromptsKeepABlockUntilItsLastRequestIsRemoved(t *testing.T) {
	var open OpenPrompts
	keys := &RouteKeys{BlockSize: 16, Keys: []uint64{1, 2}}
	removeFirst, removeSecond := open.Add("a", nil, keys), open.Add("a", nil, keys)

	removeFirst()
	removeFirst()
	if got := open.Tokens("a", nil, keys); got != 32 {
		t.Errorf("got %d tokens, want 32", got)
	}

	removeSecond()
	if got := open.Blocks(); got != 0 {
		t.Errorf("got %d blocks, want none", got)
	}
}
