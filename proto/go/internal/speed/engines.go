package main

import (
	"fmt"
	"io"
	"net/http"
)

const (
	idleMetrics = `# TYPE vllm:num_requests_waiting gauge
vllm:num_requests_waiting 0
# TYPE vllm:num_requests_running gauge
vllm:num_requests_running 0
# TYPE vllm:kv_cache_usage_perc gauge
vllm:kv_cache_usage_perc 0
`
	// It has no usage, which KVAtlas would compare with its prediction.
	completion = `{"choices":[{"index":0,"finish_reason":"stop"}]}`
)

func serveEngines(model string, addresses []string) error {
	models := fmt.Sprintf(`{"object":"list","data":[{"id":%q,"object":"model","owned_by":"vllm"}]}`, model)

	routes := http.NewServeMux()
	routes.Handle("GET /health", answerWith("text/plain", ""))
	routes.Handle("GET /metrics", answerWith("text/plain", idleMetrics))
	routes.Handle("GET /version", answerWith("application/json", `{"version":"0.36.0"}`))
	routes.Handle("GET /v1/models", answerWith("application/json", models))
	routes.Handle("POST /v1/completions", answerWith("application/json", completion))
	routes.Handle("POST /v1/chat/completions", answerWith("application/json", completion))

	failures := make(chan error)
	for _, address := range addresses {
		go func() { failures <- http.ListenAndServe(address, routes) }()
	}
	return <-failures
}

// answerWith reads the whole request first.
func answerWith(contentType, body string) http.HandlerFunc {
	return func(response http.ResponseWriter, request *http.Request) {
		if _, err := io.Copy(io.Discard, request.Body); err != nil {
			http.Error(response, err.Error(), http.StatusBadRequest)
			return
		}

		response.Header().Set("Content-Type", contentType)
		io.WriteString(response, body)
	}
}
