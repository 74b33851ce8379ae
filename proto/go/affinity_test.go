package kvatlas

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
)

func TestAffinityKeepsConversationAtOneScorerUntilThatRefuses(t *testing.T) {
	mocks, conn := dialMocks(t, 3)
	scorerOf := func(request *ScoreRequest) int {
		for _, mock := range mocks {
			mock.calls.Store(0)
		}
		_, err := NewScorerClient(conn).Score(context.Background(), request)
		check(t, err)
		return slices.IndexFunc(mocks, func(mock *mockScorer) bool { return mock.calls.Load() > 0 && mock.refusal.Load() == 0 })
	}

	// These are fewer calls than the slack of the load's bound.
	for number := range 5 {
		question := fmt.Sprint(number, "?")
		first := scorerOf(chatOf(question))
		if later := scorerOf(chatOf(question, "Yes.", "And?")); later != first {
			t.Errorf("got the scorers %d and %d, want one", first, later)
		}

		mocks[first].refuse(codes.ResourceExhausted)
		if scorerOf(chatOf(question)) < 0 {
			t.Error("no other scorer has answered")
		}
		mocks[first].refuse(codes.OK)
	}
}

func TestAffinitySpreadsConversationsAlikeInEveryProcess(t *testing.T) {
	addresses := []string{"10.0.0.1:50051", "10.0.0.2:50051", "10.0.0.3:50051"}
	reversed := []string{addresses[2], addresses[1], addresses[0]}

	counts := make([]int, len(addresses))
	for conversation := range uint32(3000) {
		chosen := newAffinity(addresses).choose(conversation)
		counts[chosen]++
		if other := reversed[newAffinity(reversed).choose(conversation)]; other != addresses[chosen] {
			t.Fatalf("got %s and %s", addresses[chosen], other)
		}
	}

	if slices.Min(counts) < 900 {
		t.Errorf("got %v conversations at the scorers", counts)
	}
}

func TestAffinityGivesNoScorerMuchMoreThanItsShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		scorers, counts := newAffinity([]string{"a", "b", "c", "d"}), make([]int, 4)

		for range 1000 {
			counts[scorers.choose(7)]++
		}

		if slices.Max(counts) > 350 {
			t.Errorf("got %v calls at the scorers", counts)
		}
	})
}
