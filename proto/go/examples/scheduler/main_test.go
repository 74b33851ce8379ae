package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"example.com/kvatlas"
)

// mockScorer stands for the connection.
type mockScorer struct {
	grpc.ClientConnInterface
	// Nil: no scorer answers.
	response *kvatlas.ScoreResponse
	reports  []*kvatlas.RouteReport
}

func (m *mockScorer) Invoke(_ context.Context, _ string, request, response any, _ ...grpc.CallOption) error {
	if batch, ok := request.(*kvatlas.RouteReportRequest); ok {
		m.reports = append(m.reports, batch.Reports...)
		return nil
	}
	if m.response == nil {
		return errors.New("no scorer")
	}
	proto.Merge(response.(proto.Message), m.response)
	return nil
}

func newTestScheduler(t *testing.T, scorer *mockScorer, engines ...string) *scheduler {
	log.SetOutput(io.Discard)
	s := newScheduler(scorer)
	t.Cleanup(s.reporter.Close)
	for _, engine := range engines {
		if err := s.add(engine); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func chatOf(messages string) []byte { return []byte(`{"messages": [` + messages + `]}`) }

func question(chat, words int) string {
	return fmt.Sprintf(`{"role": "user", "content": "%d%s"}`, chat, strings.Repeat(" word", words))
}

const answer = `, {"role": "assistant", "content": "Yes."}, `

func TestSchedulerKeeps95PercentOfLaterTurnsWithoutAScorer(t *testing.T) {
	const chats, turns, openRequests = 200, 6, 16
	s := newTestScheduler(t, &mockScorer{}, "a:1", "b:1", "c:1", "d:1")
	random := rand.New(rand.NewPCG(1, 2))
	messages, engines := make([]string, chats), make([]string, chats)
	var open []choice

	stayed := 0
	for range turns {
		for _, chat := range random.Perm(chats) {
			messages[chat] += question(chat, 100+random.IntN(1000))
			chosen, _ := s.pick(t.Context(), chatOf(messages[chat]))
			messages[chat] += answer

			if chosen.engine == engines[chat] {
				stayed++
			}
			engines[chat] = chosen.engine
			if open = append(open, chosen); len(open) > openRequests {
				s.rule.finish(open[0])
				open = open[1:]
			}
		}
	}

	later := chats * (turns - 1)
	t.Logf("%d of %d later turns stayed", stayed, later)
	if stayed < later*95/100 {
		t.Fail()
	}
}

func TestSchedulerCountsTheLastEngineUnlessCurrentEventsTellAll(t *testing.T) {
	const live, stale = kvatlas.ReplicaState_REPLICA_STATE_LIVE, kvatlas.ReplicaState_REPLICA_STATE_STALE
	for name, test := range map[string]struct {
		response *kvatlas.ScoreResponse
		stays    bool
	}{
		"a stale answer":     {&kvatlas.ScoreResponse{State: stale, PromptTokens: 1000}, true},
		"a route on its way": {&kvatlas.ScoreResponse{State: live, EstimatedPromptTokens: 1000}, true},
		"an evicted chat":    {&kvatlas.ScoreResponse{State: live, PromptTokens: 1000}, false},
	} {
		s := newTestScheduler(t, &mockScorer{response: test.response}, "a:1", "b:1")

		first, _ := s.pick(t.Context(), chatOf(question(1, 1000)))
		second, _ := s.pick(t.Context(), chatOf(question(1, 1000)+answer+question(1, 10)))

		if stays := first.engine == second.engine; stays != test.stays {
			t.Errorf("%s: got the engines %s and %s", name, first.engine, second.engine)
		}
	}
}

func TestSchedulerForgetsOnlyOldConversations(t *testing.T) {
	var last lastEngines
	for conversation := range uint32(3 * conversationsMax) {
		last.remember(turn{conversation: conversation, bodyBytes: 1, engine: "a"})
	}

	results := map[string]*kvatlas.EndpointScore{"a": nil}
	last.addMatch(results, turn{conversation: 2*conversationsMax + 10, bodyBytes: 2}, 100)

	if kept := len(last.newer) + len(last.older); kept > conversationsMax || results["a"].GetWeightedTokens() != 50 {
		t.Errorf("got %d conversations and %v, want at most %d and 50 tokens", kept, results, conversationsMax)
	}
}

func TestSchedulerReportsTheChoiceAndItsEnd(t *testing.T) {
	const stream = `data: {"usage": {"prompt_tokens": 40, "completion_tokens": 2, "prompt_tokens_details": {"cached_tokens": 32}}}`
	for status, want := range map[int]*kvatlas.RouteReport{
		200: {Event: kvatlas.RouteReport_EVENT_DONE, PromptTokens: new(uint32(40)), CachedTokens: new(uint32(32)), CompletionTokens: new(uint32(2))},
		503: {Event: kvatlas.RouteReport_EVENT_FAILED, Status: 503},
	} {
		engine := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, _ *http.Request) {
			response.WriteHeader(status)
			fmt.Fprint(response, strings.Repeat("data: {}\n\n", 10_000), stream, "\n\ndata: [DONE]\n\n")
		}))
		defer engine.Close()
		scorer := &mockScorer{response: &kvatlas.ScoreResponse{Ticket: "ticket"}}
		s := newTestScheduler(t, scorer, engine.URL)

		s.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", strings.NewReader("{}")))
		s.reporter.Close()

		want.Ticket, want.Endpoint = "ticket", engine.URL
		if got := scorer.reports; len(got) != 2 || got[0].Event != kvatlas.RouteReport_EVENT_SENT || !proto.Equal(got[1], want) {
			t.Errorf("got %v, want the choice and %v", got, want)
		}
	}
}
