// Package producer is a plugin for llm-d's endpoint picker. It asks KVAtlas how much of a prompt each
// endpoint has cached, and gives the answer to llm-d's own scorers, filters and deciders. Where KV events
// cannot tell, they get the estimates that all pickers share, or llm-d's own. Each choice is reported to KVAtlas.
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
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/prefixmetrics"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/tokenizer"

	"example.com/kvatlas"
)

// Type is the plugin's type in an EndpointPickerConfig.
const Type = "kvatlas-prefix-cache-producer"

// llm-d skips all later producers after one has exceeded its time, so the call must end well before.
const produceMargin = 5 * time.Second

// An endpoint counts as unscraped if its metrics are this much older than the newest. llm-d scrapes every 50 ms by default.
const scrapeLagMax = 3 * time.Second

// Register must be called before llm-d's runner starts.
func Register() {
	plugin.Register(Type, plugin.StabilityBeta, newProducer)
}

type producer struct {
	name      plugin.TypedName
	handle    plugin.Handle
	index     *index
	estimator *estimator
	open      *kvatlas.OpenPrompts
	metrics   *metrics
	// Nil if the index takes part in routing.
	trial *trial
	// Consumers read the first key by default, and the second if they name this plugin.
	matchKeys [2]plugin.DataKey
	// The request's attribute for its *requestState.
	stateKey plugin.DataKey
}

// requestState passes from Produce to the later hooks.
type requestState struct {
	found *lookup
	// By the endpoints' URLs.
	choices map[string]choice
	// In a trial, this asks the index about the request, once its endpoint is chosen.
	compare func(ctx context.Context, chosen string, route *route)
	// Nil until an endpoint is chosen.
	route *route
	// These remove the request from the open prompts.
	removals []func()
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
	estimator, err := newEstimator(name, settings.estimates, handle)
	if err != nil {
		return nil, err
	}
	index, err := connect(handle.Context(), settings, metrics)
	if err != nil {
		return nil, err
	}
	if err := metrics.watchReporter(index.reporter); err != nil {
		return nil, err
	}
	keepResponsesBodies(handle)

	defaultKey := prefix.PrefixCacheMatchInfoDataKey
	p := &producer{
		name:      metrics.plugin,
		handle:    handle,
		index:     index,
		estimator: estimator,
		open:      open,
		metrics:   metrics,
		matchKeys: [2]plugin.DataKey{defaultKey, defaultKey.WithNonEmptyProducerName(name)},
		stateKey:  plugin.NewDataKey("KVAtlasRequestState", name),
	}
	if settings.isTrial {
		p.trial = newTrial(index, metrics)
	}
	return p, nil
}

func (p *producer) TypedName() plugin.TypedName { return p.name }

func (p *producer) Produces() map[plugin.DataKey]any {
	return map[plugin.DataKey]any{
		p.matchKeys[0]: prefix.PrefixCacheMatchInfo{},
		p.matchKeys[1]: prefix.PrefixCacheMatchInfo{},
		p.stateKey:     requestState{},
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
	urls := make([]string, len(endpoints))
	for i, endpoint := range endpoints {
		urls[i] = urlOf(endpoint)
	}
	query, counted := newQuery(request, urls), countedTokens(request)
	found := p.lookUp(ctx, query, counted)
	if ctx.Err() != nil {
		// The client has left and llm-d has gone on, so no PreRequest would free the estimator's state.
		return nil
	}

	// The estimates come after the call, so that they know the requests that were routed meanwhile.
	estimates := p.estimator.estimate(ctx, request, endpoints)
	newestScrape := newestScrapeOf(endpoints)
	candidates := make([]candidate, len(endpoints))
	for i, url := range urls {
		candidates[i] = candidate{
			url:         url,
			estimate:    estimates[i],
			openTokens:  p.open.Tokens(url, found.results[url], found.keys),
			isUnscraped: newestScrape.Sub(scrapeOf(endpoints[i])) > scrapeLagMax,
		}
	}

	state := &requestState{found: found, choices: found.chooseAll(candidates)}
	if p.trial != nil && query != nil {
		state.compare = func(ctx context.Context, chosen string, route *route) {
			p.trial.compare(ctx, query, counted, candidates, chosen, route)
		}
	}
	for i, endpoint := range endpoints {
		for _, key := range p.matchKeys {
			endpoint.Put(key, state.choices[urls[i]].match)
		}
	}
	request.PutAttribute(p.stateKey, state)
	return nil
}

// The query may be nil.
func (p *producer) lookUp(ctx context.Context, query *kvatlas.ScoreRequest, countedTokens int) *lookup {
	if p.trial == nil && query != nil {
		return newLookup(p.index.score(ctx, query), countedTokens)
	}

	found := newLookup(nil, countedTokens)
	found.gap = gapUnsupported
	if p.trial != nil {
		found.gap = gapTrial
	}
	return found
}

// PreRequest reports the choice, and counts the prompt as open at the endpoint of each profile, such as prefill and decode.
// The estimator learns of every request, so that it is ready when the index fails.
func (p *producer) PreRequest(ctx context.Context, request *scheduling.InferenceRequest, result *scheduling.SchedulingResult) error {
	state, ok := scheduling.ReadRequestAttribute[*requestState](request, p.stateKey)
	if !ok {
		return nil
	}

	p.estimator.remember(ctx, request, result)
	for _, profile := range result.ProfileResults {
		if endpoint := profile.FirstEndpoint(); endpoint != nil {
			url := urlOf(endpoint)
			state.removals = append(state.removals, p.open.Add(url, state.found.results[url], state.found.keys))
		}
	}

	profile, role := prefixmetrics.PredictionTarget(result, prefillProfile)
	if state.route = newRoute(result, p.index.reporter.Report); profile == nil || state.route == nil {
		return nil
	}
	p.metrics.recordRequest(request, profile, role, state)
	if state.compare != nil {
		state.compare(ctx, urlOf(profile.FirstEndpoint()), state.route)
	} else {
		state.route.begin(state.found.ticket)
	}
	return nil
}

// ResponseBody reports the end, and forgets the prompt. llm-d also calls it after an error or a client's abort.
func (p *producer) ResponseBody(
	_ context.Context, request *scheduling.InferenceRequest, response *requestcontrol.Response, _ *datalayer.EndpointMetadata,
) {
	if request == nil || !(response.StartOfStream || response.EndOfStream) {
		return
	}
	state, ok := scheduling.ReadRequestAttribute[*requestState](request, p.stateKey)
	if !ok {
		return
	}

	if state.route != nil {
		state.route.observe(response)
	}
	if response.EndOfStream {
		for _, remove := range state.removals {
			remove()
		}
	}
}

// The URL has no rank, because llm-d counts ranks within a pod, and engines count them across pods.
func urlOf(endpoint scheduling.Endpoint) string {
	metadata := endpoint.GetMetadata()
	return "http://" + net.JoinHostPort(metadata.GetIPAddress(), metadata.GetPort())
}

func newestScrapeOf(endpoints []scheduling.Endpoint) (newest time.Time) {
	for _, endpoint := range endpoints {
		if scrape := scrapeOf(endpoint); scrape.After(newest) {
			newest = scrape
		}
	}
	return newest
}

func scrapeOf(endpoint scheduling.Endpoint) time.Time {
	if metrics := endpoint.GetMetrics(); metrics != nil {
		return metrics.UpdateTime
	}
	return time.Time{}
}

func countedTokens(request *scheduling.InferenceRequest) int {
	if request.Body == nil {
		return 0
	}
	return request.Body.TokenizedRequest.TokenCount()
}
