package producer

import (
	"errors"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	mmobs "github.com/llm-d/llm-d-router/pkg/epp/framework/observability/multimodal"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/dataproducer/prefixmetrics"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"

	"example.com/kvatlas"
)

// The name that llm-d's own prefix producers assume too.
const prefillProfile = "prefill"

type metrics struct {
	plugin           plugin.TypedName
	calls            *prometheus.CounterVec
	callSeconds      prometheus.Histogram
	unknownEndpoints prometheus.Counter
}

func newMetrics(name plugin.TypedName, registry prometheus.Registerer, open *kvatlas.OpenPrompts) (*metrics, error) {
	m := &metrics{
		plugin: name,
		calls: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "llm_d_epp_kvatlas_calls_total",
			Help: "Calls of Score, by their gRPC status, or Skipped while no scorer answers. After any other than OK, the request is routed without matches.",
		}, []string{"code"}),
		callSeconds: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "llm_d_epp_kvatlas_call_duration_seconds",
			Help:    "The time of a call of Score, with its retries.",
			Buckets: prometheus.ExponentialBuckets(0.00025, 2, 14),
		}),
		unknownEndpoints: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "llm_d_epp_kvatlas_unknown_endpoints_total",
			Help: "Endpoints of which the index had no KV events for the request's model, summed over all calls.",
		}),
	}
	openBlocks := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "llm_d_epp_kvatlas_open_blocks",
		Help: "Blocks of open requests that the index did not list when they were routed.",
	}, func() float64 { return float64(open.Blocks()) })

	// A share of failed calls needs this series from the start.
	m.calls.WithLabelValues(codes.OK.String())
	prefixmetrics.Register()

	registry = prometheus.WrapRegistererWith(prometheus.Labels{"plugin_name": name.Name}, registry)
	return m, errors.Join(
		registry.Register(m.calls),
		registry.Register(m.callSeconds),
		registry.Register(m.unknownEndpoints),
		registry.Register(openBlocks),
	)
}

func (m *metrics) recordCall(code codes.Code, took time.Duration, unknownEndpoints int) {
	m.calls.WithLabelValues(code.String()).Inc()
	m.callSeconds.Observe(took.Seconds())
	m.unknownEndpoints.Add(float64(unknownEndpoints))
}

func (m *metrics) recordSkippedCall() {
	m.calls.WithLabelValues("Skipped").Inc()
}

// recordPrediction fills the histograms of llm-d's own prefix producers, so that its dashboards keep
// working. They count the engines' tokens, unscaled.
func (m *metrics) recordPrediction(request *scheduling.InferenceRequest, result *scheduling.SchedulingResult, found *lookup) {
	profile, role := prefixmetrics.PredictionTarget(result, prefillProfile)
	if profile == nil {
		return
	}

	selected := found.reusableTokens(candidateOf(profile.FirstEndpoint()))
	prediction := prefixmetrics.Prediction{Selected: selected, BestPredicted: selected, PromptTokens: found.promptTokens}
	for _, scored := range profile.ScoredCandidates {
		prediction.BestPredicted = max(prediction.BestPredicted, found.reusableTokens(candidateOf(scored.Endpoint)))
	}
	for candidate := range found.results {
		prediction.BestAvailable = max(prediction.BestAvailable, found.reusableTokens(candidate))
	}

	modality, _ := mmobs.Summary(request)
	prefixmetrics.RecordPrediction(m.plugin.Name, m.plugin.Type, role, modality, prediction)
}
