package producer

import (
	"unicode/utf8"

	reqcommon "github.com/llm-d/llm-d-router/pkg/common/request"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"

	"example.com/kvatlas"
)

// A scorer refuses a longer one.
const requestIDBytesMax = 128

// newQuery returns nil for a request whose prompt a scorer cannot read, such as one for an embedding.
func newQuery(request *scheduling.InferenceRequest, candidates []string) *kvatlas.ScoreRequest {
	body := request.Body
	if body == nil {
		return nil
	}

	// The target model is the name after rewrites, and may be that of an adapter.
	query := &kvatlas.ScoreRequest{
		Model:            request.TargetModel,
		RequestId:        requestID(request),
		Candidates:       candidates,
		Estimates:        true,
		IncludeRouteKeys: true,
		IncludeServable:  true,
	}
	if body.Generate != nil {
		return withTokens(query, body)
	}

	forwarded := kvatlas.WithoutLargeMedia(forwardedJSON(body))
	switch {
	case forwarded == nil:
		return nil
	case body.ChatCompletions != nil:
		query.Input = &kvatlas.ScoreRequest_Chat{Chat: forwarded}
	case body.Completions != nil:
		query.Input = &kvatlas.ScoreRequest_Completion{Completion: forwarded}
	case body.Responses != nil:
		query.Input = &kvatlas.ScoreRequest_Responses{Responses: forwarded}
	case body.Messages != nil:
		query.Input = &kvatlas.ScoreRequest_Messages{Messages: forwarded}
	default:
		return nil
	}
	return query
}

// requestID is the name for `kvatlas why`. The client's is in the logs of the gateway and of the engine too.
func requestID(request *scheduling.InferenceRequest) string {
	if id := request.Headers[reqcommon.RequestIDHeaderKey]; id != "" && len(id) <= requestIDBytesMax && utf8.ValidString(id) {
		return id
	}
	return request.RequestID
}

// forwardedJSON returns the bytes that the engine will get, or nil for a gRPC request. Any other
// encoding could reorder the keys of a tool's schema, and chat templates keep their order.
func forwardedJSON(body *requesthandling.InferenceRequestBody) []byte {
	switch payload := body.WirePayload().(type) {
	case requesthandling.RawPayload:
		return payload
	case requesthandling.Marshaler:
		// llm-d fails the request itself if this fails.
		forwarded, _ := payload.Marshal()
		return forwarded
	}
	return nil
}

// withTokens is for the engines' own generate APIs.
func withTokens(query *kvatlas.ScoreRequest, body *requesthandling.InferenceRequestBody) *kvatlas.ScoreRequest {
	// For a text, llm-d's token IDs may be made up.
	tokenized := body.TokenizedRequest
	if len(body.Generate.TokenIDs) == 0 || tokenized.TokenCount() == 0 {
		return nil
	}

	prompt := tokenized.Prompts[0]
	query.Input = &kvatlas.ScoreRequest_Tokens{Tokens: &kvatlas.TokenIds{Ids: prompt.TokenIDs}}
	if tokenized.CacheSalt != "" {
		query.CacheSalt = &tokenized.CacheSalt
	}
	for _, item := range prompt.MultiModalFeatures {
		query.Items = append(query.Items, &kvatlas.MediaItem{
			Identifier: item.Hash,
			Offset:     uint32(item.Offset),
			Length:     uint32(item.Length),
		})
	}
	return query
}
