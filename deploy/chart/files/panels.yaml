# The chart replaces job="kvatlas" with the labels of its Services, and plugin_name!="" with its namespace.
- title: Requests routed, by routing mode
  unit: reqps
  expr: sum by (mode) (rate(kvatlas_epp_decisions_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{mode}}"
- title: Cached fraction of prompts
  unit: percentunit
  expr: >-
    sum(rate(kvatlas_scorer_matched_ratio_sum{job="kvatlas"}[$__rate_interval]))
    / sum(rate(kvatlas_scorer_matched_ratio_count{job="kvatlas"}[$__rate_interval]))
  legend: best endpoint
- title: Routing fallbacks, by reason
  unit: reqps
  expr: sum by (reason) (rate(kvatlas_epp_fallbacks_total{job="kvatlas"}[$__rate_interval])) > 0
  legend: "{{reason}}"
- title: Routing decision latency, P99
  unit: s
  expr: histogram_quantile(0.99, sum by (le) (rate(kvatlas_epp_decision_seconds_bucket{job="kvatlas"}[$__rate_interval])))
  legend: decision
- title: Time to first token (TTFT), P95
  unit: s
  expr: histogram_quantile(0.95, sum by (le, model) (rate(kvatlas_epp_time_to_first_token_seconds_bucket{job="kvatlas"}[$__rate_interval])))
  legend: "{{model}}"
- title: TTFT objective met
  unit: percentunit
  expr: sum(rate(kvatlas_epp_ttft_objective_requests_total{job="kvatlas",outcome="met"}[$__rate_interval])) / sum(rate(kvatlas_epp_ttft_objective_requests_total{job="kvatlas",outcome!="unknown"}[$__rate_interval]))
  legend: met
- title: Prompt tokens per second
  unit: short
  expr: sum by (model) (rate(kvatlas_epp_prompt_tokens_total{job="kvatlas"}[$__rate_interval])) > 0
  legend: "{{model}}"
- title: Completion tokens per second
  unit: short
  expr: sum by (model) (rate(kvatlas_epp_completion_tokens_total{job="kvatlas"}[$__rate_interval])) > 0
  legend: "{{model}}"
- title: Waiting requests per engine
  unit: short
  expr: max(kvatlas_epp_average_queue_size{job="kvatlas"})
  legend: mean of the pool
- title: KV cache in use
  unit: percentunit
  expr: max(kvatlas_epp_average_kv_cache_utilization{job="kvatlas"})
  legend: mean of the pool
- title: Ready engines
  unit: short
  expr: min by (name) (inference_pool_ready_pods{job="kvatlas"})
  legend: "{{name}}"
- title: Engines that are not up, by state
  unit: short
  expr: max by (state) (kvatlas_epp_engines{job="kvatlas",state!~"up|worker"})
  legend: "{{state}}"
- title: Share of requests with status 5xx
  unit: percentunit
  expr: >-
    sum by (pod) (rate(kvatlas_epp_responses_total{job="kvatlas",status="5xx"}[$__rate_interval]))
    / sum by (pod) (rate(kvatlas_epp_responses_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{pod}}"
- title: Requests in the queue
  unit: short
  expr: max by (pod) (kvatlas_epp_queue_requests{job="kvatlas"})
  legend: "{{pod}}"
- title: Requests that leave the queue, by outcome
  unit: reqps
  expr: sum by (outcome) (rate(kvatlas_epp_queued_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{outcome}}"
- title: Available ranks in peer clusters
  unit: short
  expr: min by (peer) (kvatlas_epp_peer_ranks{job="kvatlas"})
  legend: "{{peer}}"
- title: Requests sent to peer clusters
  unit: reqps
  expr: sum by (peer) (rate(kvatlas_epp_peer_requests_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{peer}}"
- title: Scorers that have lost a peer cluster
  unit: short
  expr: sum by (peer) (kvatlas_scorer_peer_lost{job="kvatlas"})
  legend: "{{peer}}"
- title: Unheard and learning engines in peer clusters
  unit: short
  expr: max by (peer, state) (kvatlas_scorer_peer_engines{job="kvatlas",state!="indexed"})
  legend: "{{peer}} {{state}}"
- title: Best matches in peer clusters
  unit: reqps
  expr: sum by (peer) (rate(kvatlas_scorer_peer_best_matches_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{peer}}"
- title: Requests in flight
  unit: short
  expr: sum by (pod) (kvatlas_epp_requests_in_flight{job="kvatlas"})
  legend: "{{pod}}"
- title: Score calls, by scorer
  unit: reqps
  expr: sum by (pod) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{pod}}"
- title: Score calls, by result
  unit: reqps
  expr: sum by (result) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{result}}"
- title: Score calls refused by overload (add scorers)
  unit: percentunit
  expr: >-
    sum by (pod) (rate(kvatlas_scorer_requests_total{job="kvatlas",result="resource_exhausted"}[$__rate_interval]))
    / sum by (pod) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{pod}}"
- title: Requests not scored because of overload (add scorers)
  unit: percentunit
  expr: >-
    sum by (pod) (rate(kvatlas_epp_fallbacks_total{job="kvatlas",reason="scorer_busy"}[$__rate_interval]))
    / sum by (pod) (rate(kvatlas_epp_decisions_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{pod}}"
- title: Wait in a scorer's queue, P99
  unit: s
  expr: histogram_quantile(0.99, sum by (le, pod) (rate(kvatlas_scorer_queue_wait_seconds_bucket{job="kvatlas"}[$__rate_interval])))
  legend: "{{pod}}"
- title: Recorded routes, by result
  unit: reqps
  expr: sum by (result) (rate(kvatlas_scorer_routes_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{result}}"
- title: Calls refused by access control
  unit: reqps
  expr: sum by (result) (rate(kvatlas_access_denied_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{result}}"
- title: Score latency, P50
  unit: s
  expr: histogram_quantile(0.5, sum by (le, pod) (rate(kvatlas_scorer_request_seconds_bucket{job="kvatlas"}[$__rate_interval])))
  legend: "{{pod}}"
- title: Score latency, P99
  unit: s
  expr: histogram_quantile(0.99, sum by (le, pod) (rate(kvatlas_scorer_request_seconds_bucket{job="kvatlas"}[$__rate_interval])))
  legend: "{{pod}}"
- title: Engine ranks in the index, by trust
  unit: short
  expr: max by (trust) (sum without (reason) (kvatlas_scorer_publishers_by_trust{job="kvatlas"}))
  legend: "{{trust}}"
- title: KV events
  unit: ops
  expr: sum by (kind) (rate(kvatlas_ingest_events_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{kind}}"
- title: Gaps in KV events
  unit: short
  expr: sum by (kind) (increase(kvatlas_ingest_gaps_total{job="kvatlas"}[$__rate_interval]))
  legend: "{{kind}}"
- title: Engine ranks whose caches are being learned
  unit: short
  expr: max(kvatlas_scorer_learning_publishers{job="kvatlas"})
  legend: checking or linking
- title: Ready store nodes
  unit: short
  expr: sum(kvatlas_store_raft_ready{job="kvatlas"})
  legend: Raft nodes
- title: Store write latency, P99
  unit: s
  expr: histogram_quantile(0.99, sum by (le) (rate(kvatlas_ingest_append_seconds_bucket{job="kvatlas"}[$__rate_interval])))
  legend: append
- title: Blocks in the index
  unit: short
  expr: max(kvatlas_scorer_blocks{job="kvatlas"})
  legend: blocks
- title: Store usage
  unit: percentunit
  expr: max(kvatlas_store_blocks{job="kvatlas"} / kvatlas_store_blocks_limit{job="kvatlas"})
  legend: of the limit on blocks
- title: Index memory
  unit: bytes
  expr: sum by (pod) (kvatlas_scorer_index_bytes{job="kvatlas"})
  legend: "{{pod}}"
- title: Age of a scorer's index
  unit: s
  expr: max by (pod) (kvatlas_scorer_age_seconds{job="kvatlas"})
  legend: "{{pod}}"
- title: Requests behind llm-d, by the source of their match
  unit: reqps
  expr: sum by (source, gap) (rate(llm_d_epp_kvatlas_requests_total{plugin_name!=""}[$__rate_interval]))
  legend: "{{source}}, gap {{gap}}"
- title: Score calls of llm-d, by result
  unit: reqps
  expr: sum by (code) (rate(llm_d_epp_kvatlas_calls_total{plugin_name!=""}[$__rate_interval]))
  legend: "{{code}}"
