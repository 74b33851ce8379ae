package kvatlas

import (
	"math"
	"slices"

	"google.golang.org/grpc"
)

const (
	attentionOnlyWeight = 0.9
	suspectWeight       = 0.5
)

// WeightedMatches returns the response's Endpoints by their WeightedTokens, with the most tokens
// first. A row without any is no match. The nil response of a failed call has none.
//
// The number says nothing of an engine's health, and the index lists a stopped engine for some
// minutes. Rows that fail your own check isReady are left out. With nil, all rows count.
//
// Weigh the tokens against each engine's open requests, as the program in examples/scheduler does.
func WeightedMatches(response *ScoreResponse, isReady func(*EndpointScore) bool) []Match {
	var matches []Match
	for _, row := range response.GetEndpoints() {
		if tokens := weightedTokens(response, row); tokens > 0 && (isReady == nil || isReady(row)) {
			matches = append(matches, Match{Endpoint: row, Tokens: tokens})
		}
	}

	sortByTokens(matches)
	return matches
}

// weightedTokens computes the number for scorers up to version 0.4.0, which do not send it.
func weightedTokens(response *ScoreResponse, row *EndpointScore) uint32 {
	if row.WeightedTokens != nil {
		return *row.WeightedTokens
	}

	// The tiers' weights are known only through Score, which is a share of the prompt.
	tokens := float64(row.ReusableTokens)
	if prompt := promptTokens(response, row); prompt > 0 {
		tokens = min(tokens, row.Score*float64(prompt))
	}

	if row.BlockSize > 0 && row.MatchedTokens/row.BlockSize > row.MatchedBlocks {
		tokens += attentionOnlyWeight * float64(row.MatchedTokens-row.ReusableTokens)
	}
	if HasDoubtfulBlocks(row) {
		tokens *= suspectWeight
	}
	return uint32(math.Round(tokens))
}

func promptTokens(response *ScoreResponse, row *EndpointScore) uint32 {
	for _, rendering := range response.Renderings {
		if slices.Contains(rendering.Addresses, row.Address) {
			return rendering.PromptTokens
		}
	}
	return response.PromptTokens
}

// fillInWeightedTokens leaves other messages than a ScoreResponse as they are.
func fillInWeightedTokens(message any) {
	response, _ := message.(*ScoreResponse)
	for _, rows := range [][]*EndpointScore{response.GetEndpoints(), response.GetPeers()} {
		for _, row := range rows {
			if row.WeightedTokens == nil {
				tokens := weightedTokens(response, row)
				row.WeightedTokens = &tokens
			}
		}
	}
}

// weightedStream fills in the WeightedTokens of each response.
type weightedStream struct{ grpc.ClientStream }

func (s weightedStream) RecvMsg(message any) error {
	if err := s.ClientStream.RecvMsg(message); err != nil {
		return err
	}
	fillInWeightedTokens(message)
	return nil
}
