package tests

import (
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"testing"
)

const (
	calls           = "llm_d_epp_kvatlas_calls_total"
	skippedCalls    = calls + `{code="Skipped"`
	droppedReports  = "llm_d_epp_kvatlas_dropped_reports_total"
	openBlocks      = "llm_d_epp_kvatlas_open_blocks"
	requests        = "llm_d_epp_kvatlas_requests_total"
	trialTokens     = "llm_d_epp_kvatlas_trial_tokens_total"
	predictedTokens = "llm_d_epp_prefix_predicted_cached_tokens_sum"
	routedRequests  = "llm_d_epp_prefix_predicted_cached_tokens_count"
)

// Each policy is the end of a configuration's list of plugins, and its profiles.
const (
	// The profile that llm-d recommends.
	affinityFilter = `
- type: inflight-load-producer
- type: prefix-cache-affinity-filter
- type: token-load-scorer
schedulingProfiles:
- {name: default, plugins: [{pluginRef: prefix-cache-affinity-filter}, {pluginRef: token-load-scorer}]}`

	// Here no scorer knows the matches, so only the filter can find a cache.
	affinityFilterAlone = `
- type: prefix-cache-affinity-filter
- type: queue-scorer
schedulingProfiles:
- {name: default, plugins: [{pluginRef: prefix-cache-affinity-filter}, {pluginRef: queue-scorer}]}`

	// This one names the producer, as configurations for llm-d's own index do.
	prefixScorer = `
- {type: prefix-cache-scorer, parameters: {prefixMatchInfoProducerName: kvatlas}}
- type: queue-scorer
schedulingProfiles:
- {name: default, plugins: [{pluginRef: prefix-cache-scorer, weight: 3}, {pluginRef: queue-scorer}]}`

	// The load leaves out cached tokens if a plugin produces matches. Otherwise this routes by load alone.
	tokenLoad = `
- type: inflight-load-producer
- type: token-load-scorer
schedulingProfiles:
- {name: default, plugins: [{pluginRef: token-load-scorer}]}`

	disaggregation = `
- type: prefix-cache-scorer
- type: prefill-filter
- type: decode-filter
- {type: prefix-based-pd-decider, parameters: {nonCachedTokens: 100}}
- {type: disagg-profile-handler, parameters: {deciders: {prefill: prefix-based-pd-decider}}}
schedulingProfiles:
- {name: prefill, plugins: [{pluginRef: prefill-filter}, {pluginRef: prefix-cache-scorer}]}
- {name: decode, plugins: [{pluginRef: decode-filter}, {pluginRef: prefix-cache-scorer}]}`
)

// Only the policy `disaggregation` reads the roles.
const prefillEngine = engineCount - 1

// llm-d breaks ties in turn, which must not pass for hits.
var enginesOutOfTurn = []int{1, 1, 0, 2}

// picker is llm-d's endpoint picker with the plugin.
type picker struct {
	*process
	grpcPort int
	metrics  string
	// Envoy's address for clients.
	address string
}

// plugin returns the entry for a list of plugins.
func plugin(parameters string) string {
	return "\n- {type: kvatlas-prefix-cache-producer, name: kvatlas, parameters: {" + parameters + "}}"
}

// plugin waits long enough for a busy machine.
func (f *fleet) plugin() string {
	return plugin(f.parameters() + ", timeout: 1m")
}

// launchPicker does not wait for the picker, and starts no Envoy.
func launchPicker(t *testing.T, engines []string, plugins string) *picker {
	endpoints := "endpoints:\n"
	for i, engine := range engines {
		host, port, _ := net.SplitHostPort(engine)
		role := "decode"
		if i == prefillEngine {
			role = "prefill"
		}
		endpoints += fmt.Sprintf("- {name: engine-%d, address: %s, port: %q, labels: {llm-d.ai/role: %s}}\n", i, host, port, role)
	}
	// llm-d adds the utilization detector to every profile. It drops the engines whose metrics are stale, unless
	// that leaves none. Here all are always stale. Otherwise a request between two scrapes would lose candidates.
	config := fmt.Sprintf(`apiVersion: llm-d.ai/v1
kind: EndpointPickerConfig
dataLayer: {discovery: {endpoints: {pluginRef: file-discovery}}}
plugins:
- {type: utilization-detector, parameters: {metricsStalenessThreshold: 1ns}}
- {type: file-discovery, parameters: {path: %q}}%s
`, newFile(t, "endpoints.yaml", endpoints), plugins)

	first := freePorts(t, 3)
	return &picker{grpcPort: first, metrics: loopback(first + 1), process: start(t, "KVATLAS_LLM_D_PICKER",
		"--pool-name=test", "--config-text", config, "--tracing=false", "--secure-serving=false",
		"--metrics-endpoint-auth=false", "--enable-pprof", "--refresh-metrics-interval=1s",
		fmt.Sprint("--grpc-port=", first), fmt.Sprint("--metrics-port=", first+1), fmt.Sprint("--grpc-health-port=", first+2))}
}

// startPicker returns when requests pass through Envoy.
func (f *fleet) startPicker(t *testing.T, plugins string) *picker {
	p := launchPicker(t, f.engines, plugins)

	port := freePorts(t, 1)
	p.address = loopback(port)
	template, err := os.ReadFile("testdata/envoy.yaml")
	check(t, err)
	config := strings.NewReplacer("@CLIENT_PORT@", fmt.Sprint(port), "@PICKER_PORT@", fmt.Sprint(p.grpcPort)).Replace(string(template))
	start(t, "KVATLAS_ENVOY", "--disable-hot-restart", "--concurrency", "1", "--log-level", "warn", "--config-yaml", config)

	eventually(t, func() error {
		select {
		case <-p.ended:
			t.Fatal("the picker has ended")
		default:
		}
		if _, err := newChat().send(t.Context(), p.address); err != nil {
			return err
		}
		_, err := get(p.metrics, "/metrics")
		return err
	})
	return p
}

func (p *picker) send(t *testing.T, r request) answer {
	t.Helper()
	got, err := r.send(t.Context(), p.address)
	check(t, err)
	return got
}

// predict also returns the cached tokens that the plugin has expected at the chosen engine.
func (p *picker) predict(t *testing.T, r request) (got answer, predicted int) {
	t.Helper()
	before := p.metric(t, predictedTokens)
	got = p.send(t, r)
	return got, p.metric(t, predictedTokens) - before
}

// checkHit fails unless the request reaches that engine, and reuses exactly what the plugin has expected.
func (p *picker) checkHit(t *testing.T, r request, engine int) {
	t.Helper()
	got, predicted := p.predict(t, r)
	if got.engine != engine || got.cachedTokens != predicted || predicted == 0 {
		t.Errorf("got %+v and a prediction of %d tokens, want an exact hit at engine %d", got, predicted, engine)
	}
}

// metric returns the sum of the series that begin with the text.
func (p *picker) metric(t *testing.T, series string) int {
	t.Helper()
	page, err := get(p.metrics, "/metrics")
	check(t, err)

	sum := 0.0
	for line := range strings.Lines(page) {
		if strings.HasPrefix(line, series) {
			value, err := strconv.ParseFloat(strings.TrimSpace(line[strings.LastIndex(line, " "):]), 64)
			check(t, err)
			sum += value
		}
	}
	return int(sum)
}

func (p *picker) awaitMetric(t *testing.T, series string, want int) {
	t.Helper()
	eventually(t, func() error {
		if got := p.metric(t, series); got != want {
			return fmt.Errorf("%s is %d, want %d", series, got, want)
		}
		return nil
	})
}

func (p *picker) unansweredCalls(t *testing.T) int {
	return p.metric(t, calls+`{code="Unavailable"`) + p.metric(t, calls+`{code="DeadlineExceeded"`)
}

func get(address, path string) (string, error) {
	response, err := client.Get("http://" + address + path)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()

	page, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != 200 {
		err = fmt.Errorf("%s: %s", path, response.Status)
	}
	return string(page), err
}
