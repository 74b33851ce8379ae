package kvatlas

import (
	"cmp"
	"fmt"
	"slices"
)

// Match is what a scheduler should count on at one data-parallel rank of an engine.
type Match struct {
	// Endpoint is the row of the response.
	Endpoint *EndpointScore

	// Tokens is the row's WeightedTokens, or the number that [Matches] describes.
	Tokens uint32
}

// String returns a text such as "10.0.0.1:8000 rank 0: 512 tokens".
func (m Match) String() string {
	return fmt.Sprintf("%s rank %d: %d tokens", m.Endpoint.GetAddress(), m.Endpoint.GetRank(), m.Tokens)
}

// Matches weighs the response's Endpoints by their trust, and returns them with the most tokens
// first. A row without reusable tokens is no match. The nil response of a failed call has none.
//
// A suspect row counts half, because its blocks may be gone. If that half beats every row that is
// not in doubt, the row counts in full. Otherwise conversations would scatter whenever all engines
// are suspect. The reason [TrustReason_TRUST_REASON_UPPER_BOUND] does not put a row in doubt.
//
// Trust says nothing of an engine's health, and the index lists a stopped engine for some minutes.
// Rows that fail your own check isReady are left out. With nil, all rows count.
//
// Prefer [WeightedMatches], which also allows for cache tiers and hybrid models.
func Matches(response *ScoreResponse, isReady func(*EndpointScore) bool) []Match {
	var matches []Match
	var bestTrustedTokens uint32
	for _, row := range response.GetEndpoints() {
		if row.GetReusableTokens() == 0 || (isReady != nil && !isReady(row)) {
			continue
		}
		matches = append(matches, Match{Endpoint: row, Tokens: row.GetReusableTokens()})
		if !HasDoubtfulBlocks(row) {
			bestTrustedTokens = max(bestTrustedTokens, row.GetReusableTokens())
		}
	}

	for i, match := range matches {
		if half := match.Tokens / 2; HasDoubtfulBlocks(match.Endpoint) && half <= bestTrustedTokens {
			matches[i].Tokens = half
		}
	}

	sortByTokens(matches)
	return matches
}

func sortByTokens(matches []Match) {
	slices.SortStableFunc(matches, func(a, b Match) int { return cmp.Compare(b.Tokens, a.Tokens) })
}

// HasDoubtfulBlocks reports whether the row's blocks may be gone. Its WeightedTokens are then halved.
func HasDoubtfulBlocks(row *EndpointScore) bool {
	return row.GetTrust() == Trust_TRUST_SUSPECT && row.GetTrustReason() != TrustReason_TRUST_REASON_UPPER_BOUND
}
