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

// In place of a gRPC status.
const skippedCode = "Skipped"

type metrics struct {
	plugin           plugin.TypedName
	registry         prometheus.Registerer
	calls            *prometheus.CounterVec
	callSeconds      prometheus.Histogram
	unknownEndpoints prometheus.Counter
	requests         *prometheus.CounterVec
	trialTokens      *prometheus.CounterVec
}

func newMetrics(name plugin.TypedName, registry prometheus.Registerer, open *kvatlas.OpenPrompts) (*metrics, error) {
	registry = prometheus.WrapRegistererWith(prometheus.Labels{"plugin_name": name.Name}, registry)
	m := &metrics{
		plugin:   name,
		registry: registry,
		calls: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "llm_d_epp_kvatlas_calls_total",
			Help: "Calls of Score, by their gRPC status, or Skipped while no scorer answers. After any other than OK, the request is routed by llm-d's own estimates.",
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
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "llm_d_epp_kvatlas_requests_total",
			Help: "Routed requests, by the source of the chosen endpoint's match, and by the gap that KV events had there.",
		}, []string{"source", "gap"}),
		trialTokens: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "llm_d_epp_kvatlas_trial_tokens_total",
			Help: "Prompt tokens in a trial: cached at the chosen endpoint, missed by llm-d but cached at another, estimated at another by all pickers' routes, and all other.",
		}, []string{"kind"}),
	}
	openBlocks := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "llm_d_epp_kvatlas_open_blocks",
		Help: "Blocks of open requests that the index did not list when they were routed.",
	}, func() float64 { return float64(open.Blocks()) })

	// A share of failed calls needs this series from the start.
	m.calls.WithLabelValues(codes.OK.String())
	prefixmetrics.Register()

	return m, errors.Join(
		registry.Register(m.calls),
		registry.Register(m.callSeconds),
		registry.Register(m.unknownEndpoints),
		registry.Register(m.requests),
		registry.Register(m.trialTokens),
		registry.Register(openBlocks),
	)
}

func (m *metrics) watchReporter(reporter *kvatlas.Reporter) error {
	return m.registry.Register(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "llm_d_epp_kvatlas_dropped_reports_total",
		Help: "Reports of a choice or of its end that no scorer has taken. Other pickers do not learn of such a choice.",
	}, func() float64 { return float64(reporter.Dropped()) }))
}

func (m *metrics) recordCall(code codes.Code, took time.Duration, unknownEndpoints int) {
	m.calls.WithLabelValues(code.String()).Inc()
	m.callSeconds.Observe(took.Seconds())
	m.unknownEndpoints.Add(float64(unknownEndpoints))
}

func (m *metrics) recordSkippedCall() {
	m.calls.WithLabelValues(skippedCode).Inc()
}

func (m *metrics) recordTrial(tokens trialTokens) {
	m.trialTokens.WithLabelValues("cached").Add(float64(tokens.cached))
	m.trialTokens.WithLabelValues("missed").Add(float64(tokens.missed))
	m.trialTokens.WithLabelValues("estimated").Add(float64(tokens.estimated))
	m.trialTokens.WithLabelValues("other").Add(float64(tokens.other))
}

// recordRequest also fills the histograms of llm-d's own prefix producers, so that its dashboards keep
// working. They count the engines' tokens if a scorer has counted the whole prompt, and otherwise estimated ones.
func (m *metrics) recordRequest(request *scheduling.InferenceRequest, profile *scheduling.ProfileRunResult, role string, state *requestState) {
	selected := state.choices[urlOf(profile.FirstEndpoint())]
	m.requests.WithLabelValues(string(selected.source), string(selected.gap)).Inc()

	tokens := selected.cachedTokens
	prediction := prefixmetrics.Prediction{Selected: tokens, BestPredicted: tokens, PromptTokens: state.found.promptTokens}
	for _, scored := range profile.ScoredCandidates {
		prediction.BestPredicted = max(prediction.BestPredicted, state.choices[urlOf(scored.Endpoint)].cachedTokens)
	}
	for _, choice := range state.choices {
		prediction.BestAvailable = max(prediction.BestAvailable, choice.cachedTokens)
	}

	modality, _ := mmobs.Summary(request)
	prefixmetrics.RecordPrediction(m.plugin.Name, m.plugin.Type, role, modality, prediction)
}
