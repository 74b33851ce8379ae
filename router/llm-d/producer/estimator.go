package producer

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requestcontrol"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/datalayer/attribute/prefix"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/approximateprefix"
)

// estimator is llm-d's own approx-prefix-cache-producer. It remembers the prompts that this picker has
// routed, in an LRU list of limited size for each endpoint.
type estimator struct {
	inner approximateProducer
	key   plugin.DataKey
}

type approximateProducer interface {
	requestcontrol.DataProducer
	requestcontrol.PreRequest
}

// The estimator has the plugin's name, so it writes to a key that the plugin has declared.
func newEstimator(name string, parameters json.RawMessage, handle plugin.Handle) (*estimator, error) {
	created, err := approximateprefix.ApproxPrefixCacheFactory(name, plugin.StrictDecoder(parameters), handle)
	if err != nil {
		return nil, fmt.Errorf("estimates: %w; expected the parameters of llm-d's approx-prefix-cache-producer", err)
	}
	return &estimator{
		inner: created.(approximateProducer),
		key:   prefix.PrefixCacheMatchInfoDataKey.WithNonEmptyProducerName(name),
	}, nil
}

// estimate returns one match for each endpoint.
func (e *estimator) estimate(
	ctx context.Context, request *scheduling.InferenceRequest, endpoints []scheduling.Endpoint,
) []*prefix.PrefixCacheMatchInfo {
	// A failure shows as missing matches.
	_ = e.inner.Produce(ctx, request, endpoints)

	estimates := make([]*prefix.PrefixCacheMatchInfo, len(endpoints))
	for i, endpoint := range endpoints {
		value, _ := endpoint.Get(e.key)
		if estimates[i], _ = value.(*prefix.PrefixCacheMatchInfo); estimates[i] == nil {
			estimates[i] = prefix.NewPrefixCacheMatchInfo(0, 1, unitTokens)
		}
	}
	return estimates
}

// remember notes where the prompt of an earlier estimate goes.
func (e *estimator) remember(ctx context.Context, request *scheduling.InferenceRequest, result *scheduling.SchedulingResult) {
	// With a body, the estimator would count the request a second time in the histograms of predictions.
	_ = e.inner.PreRequest(ctx, &scheduling.InferenceRequest{RequestID: request.RequestID}, result)
}
