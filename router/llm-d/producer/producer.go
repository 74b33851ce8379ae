// Package producer is a plugin for llm-d's endpoint picker. It asks KVAtlas how much of a prompt each
// endpoint has cached, and gives the answer to llm-d's own scorers, filters and deciders.
//
// docs/guides/integrations/llm-d.md describes its use.
package producer

import (
	"context"
	"encoding/json"
	"net"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/datalayer"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requestcontrol"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/datalayer/attribute/prefix"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/tokenizer"

	"example.com/kvatlas"
)

// Type is the plugin's type in an EndpointPickerConfig.
const Type = "kvatlas-prefix-cache-producer"

// llm-d skips all later producers after one has exceeded its time, so the call must end well before.
const produceMargin = 5 * time.Second

// Register must be called before llm-d's runner starts.
func Register() {
	plugin.Register(Type, plugin.StabilityBeta, newProducer)
}

type producer struct {
	name    plugin.TypedName
	handle  plugin.Handle
	index   *index
	open    *kvatlas.OpenPrompts
	metrics *metrics
	// Consumers read the first key by default, and the second if they name this plugin.
	matchKeys [2]plugin.DataKey
	// The request's attribute for its *lookup.
	lookupKey plugin.DataKey
}

// llm-d finds these by type assertions, so a changed signature would silently turn a hook off.
var (
	_ requestcontrol.DataProducer          = (*producer)(nil)
	_ requestcontrol.TimeoutAwareProducer  = (*producer)(nil)
	_ requestcontrol.PreRequest            = (*producer)(nil)
	_ requestcontrol.ResponseBodyProcessor = (*producer)(nil)
	_ plugin.ConsumerPlugin                = (*producer)(nil)
	_ datalayer.Registrant                 = (*producer)(nil)
)

func newProducer(name string, parameters *json.Decoder, handle plugin.Handle) (plugin.Plugin, error) {
	settings, err := readSettings(parameters)
	if err != nil {
		return nil, err
	}

	open := &kvatlas.OpenPrompts{}
	metrics, err := newMetrics(plugin.TypedName{Type: Type, Name: name}, handle.Metrics(), open)
	if err != nil {
		return nil, err
	}
	index, err := connect(handle.Context(), settings, metrics)
	if err != nil {
		return nil, err
	}
	keepResponsesBodies(handle)

	defaultKey := prefix.PrefixCacheMatchInfoDataKey
	return &producer{
		name:      metrics.plugin,
		handle:    handle,
		index:     index,
		open:      open,
		metrics:   metrics,
		matchKeys: [2]plugin.DataKey{defaultKey, defaultKey.WithNonEmptyProducerName(name)},
		lookupKey: plugin.NewDataKey("KVAtlasLookup", name),
	}, nil
}

func (p *producer) TypedName() plugin.TypedName { return p.name }

func (p *producer) Produces() map[plugin.DataKey]any {
	return map[plugin.DataKey]any{
		p.matchKeys[0]: prefix.PrefixCacheMatchInfo{},
		p.matchKeys[1]: prefix.PrefixCacheMatchInfo{},
		p.lookupKey:    lookup{},
	}
}

// Consumes asks for llm-d's count of the prompt's tokens. Its default estimate is enough.
func (p *producer) Consumes() plugin.DataDependencies {
	return plugin.DataDependencies{
		Required: map[plugin.DataKey]any{tokenizer.TokenizedPromptDataKey: scheduling.TokenizedRequest{}},
	}
}

// RegisterDependencies registers nothing. It is the one hook that runs after all plugins exist and
// can still fail the start.
func (p *producer) RegisterDependencies(datalayer.Registrar) error {
	return p.checkOtherPlugins()
}

func (p *producer) ProduceTimeout() time.Duration { return p.index.timeout + produceMargin }

// Produce never fails, because llm-d would then skip the later producers, including that of the load.
// Every endpoint gets a match, because the prefill decider does not disaggregate without one.
func (p *producer) Produce(ctx context.Context, request *scheduling.InferenceRequest, endpoints []scheduling.Endpoint) error {
	candidates := make([]string, len(endpoints))
	for i, endpoint := range endpoints {
		candidates[i] = candidateOf(endpoint)
	}

	var response *kvatlas.ScoreResponse
	if query := newQuery(request, candidates); query != nil {
		response = p.index.score(ctx, query)
	}
	found := newLookup(response, countedTokens(request))

	for i, endpoint := range endpoints {
		result := found.results[candidates[i]]
		match := found.match(result, p.open.Tokens(candidates[i], result, found.keys))
		for _, key := range p.matchKeys {
			endpoint.Put(key, match)
		}
	}
	request.PutAttribute(p.lookupKey, found)
	return nil
}

// PreRequest counts the prompt as open at the endpoint of each profile, such as prefill and decode.
func (p *producer) PreRequest(_ context.Context, request *scheduling.InferenceRequest, result *scheduling.SchedulingResult) error {
	found, ok := scheduling.ReadRequestAttribute[*lookup](request, p.lookupKey)
	if !ok {
		return nil
	}

	for _, profile := range result.ProfileResults {
		if endpoint := profile.FirstEndpoint(); endpoint != nil {
			candidate := candidateOf(endpoint)
			found.removals = append(found.removals, p.open.Add(candidate, found.results[candidate], found.keys))
		}
	}
	p.metrics.recordPrediction(request, result, found)
	return nil
}

// ResponseBody forgets the prompt. llm-d also reports the end after an error or a client's abort.
func (p *producer) ResponseBody(
	_ context.Context, request *scheduling.InferenceRequest, response *requestcontrol.Response, _ *datalayer.EndpointMetadata,
) {
	if !response.EndOfStream || request == nil {
		return
	}
	if found, ok := scheduling.ReadRequestAttribute[*lookup](request, p.lookupKey); ok {
		for _, remove := range found.removals {
			remove()
		}
	}
}

// The URL has no rank, because llm-d counts ranks within a pod, and engines count them across pods.
func candidateOf(endpoint scheduling.Endpoint) string {
	metadata := endpoint.GetMetadata()
	return "http://" + net.JoinHostPort(metadata.GetIPAddress(), metadata.GetPort())
}

func countedTokens(request *scheduling.InferenceRequest) int {
	if request.Body == nil {
		return 0
	}
	return request.Body.TokenizedRequest.TokenCount()
}
