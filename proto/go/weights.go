package kvatlas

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
		if tokens := row.GetWeightedTokens(); tokens > 0 && (isReady == nil || isReady(row)) {
			matches = append(matches, Match{Endpoint: row, Tokens: tokens})
		}
	}

	sortByTokens(matches)
	return matches
}
