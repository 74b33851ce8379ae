package kvatlas

import "testing"

func TestMatchesHalveSuspectRowUnlessItsHalfBeatsEverySureRow(t *testing.T) {
	const lostEvents = TrustReason_TRUST_REASON_LOST_EVENTS
	other := func(trust Trust, tokens uint32) *EndpointScore {
		return &EndpointScore{Trust: trust, ReusableTokens: tokens}
	}
	stopped := other(Trust_TRUST_EXACT, 900)

	for _, test := range []struct {
		name   string
		reason TrustReason
		other  *EndpointScore
		want   uint32
	}{
		{"half equals an exact row", lostEvents, other(Trust_TRUST_EXACT, 500), 500},
		{"half beats an exact row", lostEvents, other(Trust_TRUST_EXACT, 499), 1000},
		{"beside a partial row", lostEvents, other(Trust_TRUST_PARTIAL, 900), 500},
		{"beside an estimated row", lostEvents, other(Trust_TRUST_ESTIMATED, 900), 500},
		{"all are suspect", lostEvents, other(Trust_TRUST_SUSPECT, 900), 1000},
		{"the sure row is not ready", lostEvents, stopped, 1000},
		{"upper bound", TrustReason_TRUST_REASON_UPPER_BOUND, other(Trust_TRUST_EXACT, 900), 1000},
		{"reason of a newer scorer", 999, other(Trust_TRUST_EXACT, 900), 500},
	} {
		suspect := &EndpointScore{Trust: Trust_TRUST_SUSPECT, TrustReason: test.reason, ReusableTokens: 1000}
		response := &ScoreResponse{Endpoints: []*EndpointScore{suspect, test.other}}

		tokens := map[*EndpointScore]uint32{}
		for _, match := range Matches(response, func(row *EndpointScore) bool { return row != stopped }) {
			tokens[match.Endpoint] = match.Tokens
		}

		if tokens[suspect] != test.want {
			t.Errorf("%s: got %d tokens, want %d", test.name, tokens[suspect], test.want)
		}
	}
}

func TestMatchesLeaveOutCandidateWithoutTokens(t *testing.T) {
	response := &ScoreResponse{Endpoints: []*EndpointScore{{Trust: Trust_TRUST_EXACT}}}

	if matches := Matches(response, nil); len(matches) != 0 {
		t.Errorf("got %v", matches)
	}
}

func TestMatchesOfFailedCallAreEmpty(t *testing.T) {
	if matches := Matches(nil, nil); len(matches) != 0 {
		t.Errorf("got %v", matches)
	}
}
