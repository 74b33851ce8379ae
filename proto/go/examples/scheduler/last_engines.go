package main

import (
	"example.com/kvatlas"
)

const conversationsMax = 100_000

// lastEngines remembers the latest turn of at most conversationsMax conversations. It is not safe for concurrent use.
type lastEngines struct {
	// When `newer` is full, it replaces `older`.
	newer, older map[uint32]turn
}

type turn struct {
	// 0 for a request without text.
	conversation uint32
	bodyBytes    int
	engine       string
}

// addMatch counts the conversation's previous turn as an estimate at its engine, unless the result there says more.
// Without the prompt's tokens, its bytes count.
func (l *lastEngines) addMatch(results map[string]*kvatlas.EndpointScore, next turn, promptTokens uint32) {
	last, ok := l.newer[next.conversation]
	if !ok {
		last = l.older[next.conversation]
	}

	tokens := uint32(min(last.bodyBytes, next.bodyBytes))
	if promptTokens > 0 {
		tokens = uint32(uint64(promptTokens) * uint64(tokens) / uint64(max(1, next.bodyBytes)))
	}
	if result, isReady := results[last.engine]; isReady && tokens > result.GetWeightedTokens() {
		results[last.engine] = &kvatlas.EndpointScore{
			WeightedTokens:  &tokens,
			EstimatedTokens: tokens,
			MatchedTokens:   result.GetMatchedTokens(),
		}
	}
}

func (l *lastEngines) remember(routed turn) {
	if routed.conversation == 0 {
		return
	}
	if l.newer == nil || len(l.newer) >= conversationsMax/2 {
		l.newer, l.older = map[uint32]turn{}, l.newer
	}
	l.newer[routed.conversation] = routed
}
