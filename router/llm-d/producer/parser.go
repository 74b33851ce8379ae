package producer

import (
	"context"
	"encoding/json"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requesthandling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requesthandling/parsers/openai"
	parserutil "github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requesthandling/parsers/util"
)

// responsesParser is llm-d's parser of OpenAI's APIs, except that it keeps the order of nested keys in
// a request to /v1/responses, as llm-d does for chats. llm-d's own map sorts them, both for plugins and
// for the engine if llm-d edits the body. A prompt would then match only up to its first tool.
type responsesParser struct{ *openai.OpenAIParser }

func (p responsesParser) ParseRequest(
	ctx context.Context, body []byte, headers map[string]string,
) (*requesthandling.ParseResult, error) {
	result, err := p.OpenAIParser.ParseRequest(ctx, body, headers)
	if err != nil || result.Body.Responses == nil {
		return result, err
	}

	fields, err := parserutil.UnmarshalEnvelope(body)
	result.Body.Payload = requesthandling.PayloadMap(fields)
	return result, err
}

// keepResponsesBodies replaces the parsers that llm-d has created so far, and those that it will create.
func keepResponsesBodies(handle plugin.Handle) {
	for name, existing := range handle.GetAllPluginsWithNames() {
		if parser, ok := existing.(*openai.OpenAIParser); ok {
			handle.AddPlugin(name, responsesParser{parser})
		}
	}
	plugin.Registry[openai.OpenAIParserType] = func(name string, _ *json.Decoder, _ plugin.Handle) (plugin.Plugin, error) {
		return responsesParser{openai.NewOpenAIParser().WithName(name)}, nil
	}
}
