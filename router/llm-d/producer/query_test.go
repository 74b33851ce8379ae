package producer

import (
	"strings"
	"testing"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/datalayer"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"google.golang.org/protobuf/proto"

	"example.com/kvatlas"
)

// The simulated engines have no generate API.
func TestQueryForGenerateHasTokensSaltAndMediaButNoMadeUpTokens(t *testing.T) {
	ids := []uint32{5, 6, 7}
	body := &requesthandling.InferenceRequestBody{
		Generate: &requesthandling.GenerateRequest{TokenIDs: ids},
		TokenizedRequest: &requesthandling.TokenizedRequest{CacheSalt: "salt", Prompts: []requesthandling.PromptTokens{{
			TokenIDs:           ids,
			MultiModalFeatures: []requesthandling.MultiModalFeature{{Hash: "image", Offset: 1, Length: 2}},
		}}},
	}
	request := &scheduling.InferenceRequest{TargetModel: "qwen", Body: body}

	want := &kvatlas.ScoreRequest{
		Model: "qwen", Estimates: true, IncludeRouteKeys: true, IncludeServable: true, CacheSalt: new("salt"),
		Input: &kvatlas.ScoreRequest_Tokens{Tokens: &kvatlas.TokenIds{Ids: ids}},
		Items: []*kvatlas.MediaItem{{Identifier: "image", Offset: 1, Length: 2}},
	}
	if got := newQuery(request, nil); !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}

	body.Generate = &requesthandling.GenerateRequest{Text: "Hello there!"}
	if got := newQuery(request, nil); got != nil {
		t.Errorf("got %v for a text, want no query", got)
	}
}

func TestRequestIDIsTheClientsUnlessAScorerWouldRefuseIt(t *testing.T) {
	for given, want := range map[string]string{"chat-1": "chat-1", "": "own", "\xff": "own", strings.Repeat("x", 129): "own"} {
		request := &scheduling.InferenceRequest{RequestID: "own", Headers: map[string]string{"x-request-id": given}}

		if got := requestID(request); got != want {
			t.Errorf("got %q for %q, want %q", got, given, want)
		}
	}
}

func TestCandidateHasBracketsForIPv6AndNoRank(t *testing.T) {
	metadata := &datalayer.EndpointMetadata{Address: "fd00::1", Port: "8001", RankIndex: 1}

	if got := urlOf(scheduling.NewEndpoint(metadata, nil, nil)); got != "http://[fd00::1]:8001" {
		t.Errorf("got %s", got)
	}
}
