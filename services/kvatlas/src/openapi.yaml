# Served as /openapi.json. tests/process/openapi.rs holds it against a running process.
openapi: 3.1.0
info:
  title: KVAtlas
  version: set when served
  license: {name: Apache 2.0, identifier: Apache-2.0}
  description: >-
    The HTTP API of a KVAtlas process, on port 8090 (9090 for `kvatlas epp`). A route's tag names the
    role that serves the route. A process without a scorer forwards a GET of `/v1/decisions`,
    `/v1/savings`, `/v1/endpoints`, `/v1/stats` or `/v1/sharing` to a scorer. Responses may gain fields.
    The gateway's OpenAI-compatible API has its own port and is not described here.
security: [{}, {token: []}]
paths:
  /v1/score:
    post:
      tags: [scorer]
      operationId: score
      summary: Returns how much of a prompt each engine has cached
      parameters: &timeoutHeader
        - {in: header, name: x-kvatlas-timeout-ms, schema: {type: number, exclusiveMinimum: 0}, description: "How many milliseconds the caller waits. An overloaded scorer refuses a call that would be late, and lets one with more than 10000 wait"}
        - {in: query, name: estimates, schema: {type: boolean}, description: "As the body's field. A scorer of 0.6.0 ignores this form, and refuses the other"}
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ScoreRequest"}
            example: {model: qwen, tokens: [1, 2, 3], include_unmatched: true, include_route_keys: true}
      responses:
        "200": {description: "Endpoints, best first", content: {application/json: {schema: {$ref: "#/components/schemas/ScoreResponse"}}}}
        default: &error {$ref: "#/components/responses/Error"}
  /v1/pick:
    post:
      tags: [picker]
      operationId: pick
      summary: Chooses an engine for a request. The request counts as in flight there until its ticket ends
      parameters: &regionsHeader
        - {in: header, name: x-kvatlas-regions, schema: {type: string}, description: "Comma-separated regions. The call fails unless this cluster is in one"}
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/PickRequest"}
            example: {model: qwen, token_ids_le: AQAAAAIAAAA=, conversation: c-1}
      responses:
        "200": {description: Endpoints and a ticket, content: {application/json: {schema: {$ref: "#/components/schemas/Pick"}}}}
        default: *error
  /v1/pick/batch:
    post:
      tags: [picker]
      operationId: pickBatch
      summary: Chooses engines for a batch, keeping equal prompts together and the load even
      parameters: *regionsHeader
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [requests]
              properties:
                requests: {type: array, maxItems: 4096, items: {$ref: "#/components/schemas/PickRequest"}}
                candidates: &candidates {type: [array, "null"], maxItems: 16384, items: {type: string, maxLength: 512}, description: "Addresses, URLs or names of engines. Empty: the whole pool"}
            example: {requests: [{model: qwen, text: Hello, samples: 2}]}
      responses:
        "200":
          description: One pick for each sample, in order
          content: {application/json: {schema: {type: object, properties: {picks: {type: array, items: {$ref: "#/components/schemas/Pick"}}}}}}
        default: *error
  /v1/pick/report:
    post:
      tags: [picker]
      operationId: reportPicks
      summary: Reports first tokens and finished requests to the process that issued the tickets
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [reports]
              properties:
                reports:
                  type: array
                  maxItems: 16384
                  items:
                    type: object
                    additionalProperties: false
                    required: [ticket, event]
                    properties:
                      ticket: &text {type: string}
                      event: {enum: [first_token, done, failed, cancelled]}
                      endpoint: {type: [string, "null"], description: The fallback that got the request}
                      status: {anyOf: [{type: integer, minimum: 400, maximum: 599}, {enum: [0, null]}], description: "The engine's status, with `failed`"}
                      prompt_tokens: &u32OrNull {type: [integer, "null"], minimum: 0, maximum: 4294967295}
                      cached_tokens: *u32OrNull
                      completion_tokens: *u32OrNull
            example: {reports: [{ticket: 9f86d081884c7d659a2feaa0c55ad015, event: done}]}
      responses:
        "200":
          description: The tickets that were not open
          content: {application/json: {schema: {type: object, properties: {unknown_tickets: &texts {type: array, items: *text}}}}}
        default: *error
  /v1/routes:
    post:
      tags: [scorer]
      operationId: recordRoute
      summary: Records where a prompt was sent. Needs the `write` permission
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [address, kind, keys]
              properties:
                cluster: *text
                address: *text
                rank: &u32 {type: integer, minimum: 0, maximum: 4294967295}
                kind: {enum: [speculative, estimated]}
                keys: &hashes {type: array, items: {type: [integer, string], description: "64 bits: a number, or decimal or 0x text"}}
                lifetime_ms: *u32
                capacity: *u32
            example: {address: "127.0.0.1:8000", kind: speculative, keys: ["0x1234"], lifetime_ms: 5000}
      responses:
        "200": {description: The route is stored, content: {application/json: {schema: {type: object, properties: {revision: &count {type: integer, minimum: 0}}}}}}
        default: *error
  /v1/routes/report:
    post:
      tags: [scorer]
      operationId: reportRoutes
      summary: Reports where requests went, by the tickets of Score. Feeds the estimates, the decisions and the savings
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [reports]
              properties:
                scheduler: {type: string, description: "The caller's name in decisions. Default: its IP address"}
                reports:
                  type: array
                  maxItems: 1024
                  items:
                    type: object
                    additionalProperties: false
                    required: [ticket, event, endpoint]
                    properties:
                      ticket: *text
                      event: {enum: [sent, done, failed, cancelled]}
                      endpoint: {type: string, description: "Where the request went, in any form of Score's candidates"}
                      prefill: {type: [string, "null"], description: "With disaggregated prefill, the engine that computes the prompt"}
                      status: {anyOf: [{type: integer, minimum: 400, maximum: 599}, {enum: [0, null]}], description: "The engine's status, with `failed`"}
                      prompt_tokens: *u32OrNull
                      cached_tokens: *u32OrNull
                      completion_tokens: *u32OrNull
                      first_token_ms: *u32OrNull
                      duration_ms: *u32OrNull
            example: {reports: [{ticket: TICKET, event: sent, endpoint: "127.0.0.1:8000"}]}
      responses:
        "200":
          description: The reports that were left out, and why routes are not recorded
          content: {application/json: {schema: {type: object, properties: {warnings: *texts}}}}
        default: *error
  /v1/endpoints:
    get:
      tags: [scorer]
      operationId: listEndpoints
      summary: The endpoints of the index, a page at a time
      parameters:
        - {in: query, name: model, schema: *text}
        - {in: query, name: cluster, schema: *text}
        - {in: query, name: page_size, schema: *count}
        - {in: query, name: page_token, schema: *text}
      responses:
        "200":
          description: A page
          content:
            application/json:
              schema:
                type: object
                properties:
                  endpoints:
                    type: array
                    items:
                      type: object
                      properties: {cluster: *text, address: *text, rank: *count, model: *text, incarnation: *count, next_sequence: *count, last_event_us: *count, parked: *count, lost: *count, unheard_ms: *count, behind: {type: boolean}, stored_cluster: *text,
                        shared_tiers: {type: array, items: {enum: [cpu, disk, remote]}}, has_chunks: {type: boolean},
                        trust: &trust {enum: [exact, partial, suspect, estimated, unknown]},
                        trust_reason: &trustReason {description: Why the trust is suspect or partial,
                          enum: [shared_name, stale, unheard, unreported_blocks, lost_events, too_many_blocks, index_full, other_hashes, other_tokens, unknown_group, missing_group, missed_events, upper_bound, learning, waiting_chunks, whole_blocks, learned, replaced_adapter, unreported_removals, unknown]},
                        learning: {type: object, properties: {phase: &learningPhase {enum: [checking, linking, done, unknown]}, checked_percent: *count, open_questions: *count, hashes_proven: {type: boolean}}},
                        blocks: &media {type: object, properties: {gpu: *count, cpu: *count, disk: *count, remote: *count}},
                        spaces: &spaces {type: array, items: {type: object, properties: {profile: &profile {enum: [content, engine, text, unknown]},
                          model: *text, lora: &textOrNull {type: [string, "null"]}, block_size: *count, extras_hidden: &flag {type: boolean}, scope: *text}}}}
                  next_page_token: *text
                  revision: *count
                  age_ms: *count
                  stores: &stores {type: array, items: {type: object, properties: {cluster: *text, revision: *count, age_ms: *count, state: &state {enum: [starting, live, stale, unknown]}}}}
        default: *error
    delete:
      tags: [ingestor]
      operationId: forgetEndpoint
      summary: Removes an endpoint from the store. Needs the `administer` permission
      parameters:
        - {in: query, name: endpoint, required: true, schema: *text, example: "default/127.0.0.1:8000"}
        - {in: query, name: rank, schema: *u32}
      responses: {"204": {description: Removed}, default: *error}
  /v1/stats:
    get:
      tags: [scorer]
      operationId: stats
      summary: Sizes, age and models of the index
      responses:
        "200":
          description: The statistics
          content:
            application/json:
              schema:
                type: object
                properties: {revision: *count, age_ms: *count, state: *state, publishers: *count, memberships: *count, blocks: *count, bytes: *count, resets: *count, version: *text, cluster: *text,
                  models: {type: array, items: {type: object, properties: {name: *text, publishers: *count, spaces: *spaces, tokenizer: *flag, tokenizer_error: *text, commit: *text, token_difference: *text, tokenizer_unneeded: *flag, tokens_from_engines: *flag, engine_error: *text,
                    renderings: {type: array, items: {type: object, properties: {engine: *text, block_sizes: {type: array, items: *count}}}}}}},
                  stores: {type: array, items: {type: object, properties: {cluster: *text, revision: *count, age_ms: *count, state: *state, publishers: *count, memberships: *count, blocks: *count, bytes: *count, resets: *count}}},
                  peers: {type: array, items: {type: object, properties: {cluster: *text, state: &peerState {enum: [starting, live, lost, unheard, unknown]}, age_ms: *count, url: *text, keys: *count, models: *texts,
                    tokens_per_key: *count, best_matches: *count, engines: &peerEngines {type: object, properties: {total: *count, unheard: *count, learning: *count}}}}}}
        default: *error
  /v1/sharing:
    get:
      tags: [scorer]
      operationId: sharing
      summary: Which cached blocks are shared between engines, and which are unique to one
      description: >-
        `only_here` counts the blocks that no other endpoint of the store holds, and is null with more than
        262,144 different sets of holders. `groups` are the 20 largest groups of blocks with the same holders.
      responses:
        "200":
          description: Approximate counts of blocks
          content:
            application/json:
              schema:
                type: object
                properties:
                  endpoints: {type: array, items: {type: object, properties: {cluster: *text, address: *text, rank: *count, blocks: *count, only_here: &countOrNull {type: [integer, "null"], minimum: 0}}}}
                  groups: {type: array, items: {type: object, properties: {blocks: *count, endpoints: *count, named: *texts}}}
        default: *error
  /v1/decisions:
    get:
      tags: [scorer]
      operationId: decisions
      summary: Recent routing decisions and their reasons, newest first
      description: The default `limit` is 100, and the maximum is 1,000. `requests_per_second` covers the last 10 s
      parameters:
        - {in: query, name: request_id, schema: *text}
        - {in: query, name: key, schema: *text, description: The name of an API key}
        - {in: query, name: tenant, schema: *text}
        - {in: query, name: conversation, schema: *text, description: "A decision's `conversation`, or the client's id for it"}
        - {in: query, name: engine, schema: *text, description: "The address of the engine that was chosen, that served the request, or that was its prefill engine"}
        - {in: query, name: limit, schema: *count}
      responses:
        "200":
          description: The decisions
          content:
            application/json:
              schema:
                type: object
                properties:
                  requests_per_second: {type: object, additionalProperties: &number {type: number}}
                  decisions:
                    type: array
                    items:
                      type: object
                      properties: {request_id: *text, picker: *text, decided_at_ms: *count, model: *text, mode: *text, fallback: *textOrNull, reason: *text, prompt_tokens: *count,
                        decision_us: *count, scoring_us: *countOrNull, queue_us: *countOrNull, eligible: *count, prefill: *textOrNull, source: *textOrNull, fetched_tokens: *count,
                        key: *textOrNull, tenant: *textOrNull, conversation: *textOrNull,
                        tokens: {type: [object, "null"], properties: {prompt: *count, cached: *countOrNull, completion: *count, reported: *flag, estimated: *flag}},
                        exact: {type: boolean, description: The predicted tokens rest on exact events alone}, several_samples: *flag, learning: *flag,
                        is_reported: {type: boolean, description: "Another scheduler has made the choice, so costs and load are unknown"},
                        endpoints: {type: array, items: {type: object, properties: {address: *text, cached_tokens: *count, wait: *number, compute: *number, decode: *number, displace: *number,
                          attention_only_tokens: {type: integer, description: "Tokens after `cached_tokens` whose attention blocks a hybrid model's engine holds without a state or a window"},
                          requests: *count, waiting: *countOrNull, running: *countOrNull, peer: {type: object, properties: {name: *text, delay: *number}}}}},
                        causes: {type: [object, "null"], properties: {new: *count, held_elsewhere: *count, evicted: *count, changed: *count, rewritten: *count, not_cacheable: *count, not_indexed: *count,
                          unexplained: *count, reasons: {type: array, items: *text}, unused_ms: *countOrNull, changed_at: *textOrNull}},
                        result: {type: [object, "null"], properties: {served_by: *text, status: *countOrNull, complete: *flag, predicted_tokens: *countOrNull, fetched_tokens: *countOrNull, cached_tokens: *countOrNull,
                          prompt_tokens: *countOrNull, completion_tokens: *countOrNull, duration_us: *countOrNull, first_token_us: *countOrNull, refusal: *textOrNull,
                          objective_met: {type: [boolean, "null"], description: "Null without a TTFT objective, or if the outcome is unknown"}}}}
        default: *error
  /v1/savings:
    get:
      tags: [scorer]
      operationId: savings
      summary: The cache hit rate, the causes of misses, and the gain from a larger cache
      parameters:
        - {in: query, name: minutes, schema: {type: integer, minimum: 1, maximum: 60, default: 60}}
      responses:
        "200":
          description: Sums of the whole fleet, and by base model
          content:
            application/json:
              schema:
                type: object
                properties:
                  seconds: *count
                  fleet: &savings
                    type: object
                    properties:
                      model: *textOrNull
                      requests: *count
                      prompt_tokens: *count
                      cached_tokens: *count
                      unreported_tokens: *count
                      unexplained_tokens: *count
                      hit_rate: {type: [number, "null"], minimum: 0, maximum: 1, description: "Without routed requests, that of `engine_metrics`"}
                      hits: {type: array, description: "The prompt tokens, by how their cached tokens are known", items: {type: object,
                        properties: {basis: {enum: [reported, predicted, estimated]}, label: *text, prompt_tokens: *count, cached_tokens: *count,
                          from_metrics: {type: boolean, description: "The cached tokens are from the engines' counters, and not from the single requests"}}}}
                      caveats: {type: array, description: Why the figures of requests may mislead, items: *text}
                      causes: {type: array, items: {type: object, properties: {cause: {enum: [new, held_elsewhere, evicted, changed, rewritten, not_cacheable, not_indexed, unexplained]},
                        label: *text, tokens: *count, share: *number,
                        reasons: {type: array, description: The largest first, items: {type: object, properties: {reason: *text, tokens: *count, remedy: *text}}},
                        detail: *textOrNull, remedy: *text, example: *textOrNull,
                        keys: &requesters {type: array, description: The five with the most of these tokens, items: {type: object, properties: {name: *text, tokens: *count, share: *number}}},
                        tenants: *requesters, conversations: *requesters}}}
                      more_cache: {type: array, items: {type: object, properties: {times: *count, saved_tokens: *count, hit_rate: &hitRate {type: [number, "null"], minimum: 0, maximum: 1}}}}
                      more_cache_note: {type: [string, "null"], description: "Set where the figures of `more_cache` say nothing, or rest on too few samples"}
                      events: {type: [object, "null"], properties: {computed_tokens: *count, held_elsewhere_tokens: *count, share: *number, evicted_tokens: *count,
                        evicted_seconds_before: *countOrNull, remedy: *textOrNull,
                        caveat: {type: [string, "null"], description: "Why these figures and `more_cache` may mislead, as with a hybrid model"}}}
                      events_note: {type: [string, "null"], description: "What KV events would add, where engines publish none"}
                      engine_metrics: {type: [object, "null"], description: "The engines' own counters, whoever routes",
                        properties: {requests: *count, prompt_tokens: *count, cached_tokens: *count, hit_rate: *hitRate,
                          other_tokens: {type: integer, description: "The prompt tokens of other clients, and of requests that have not ended"}}}
                  models: {type: array, items: *savings}
        default: *error
  /v1/findings:
    get:
      tags: [every process]
      operationId: findings
      summary: What `kvatlas doctor` finds in the cluster
      parameters:
        - {in: query, name: silent_after, schema: *count, description: "Seconds after which a publisher without contact to an ingestor is a finding. Default: 300, if an ingestor reports"}
        - {in: query, name: publishers, schema: *flag, description: "`false` leaves out the findings about publishers and those of ingestors' reports"}
      responses:
        "200":
          description: The findings
          content:
            application/json:
              schema:
                type: object
                properties:
                  findings: &findings {type: array, items: {type: object,
                    properties: {level: &level {enum: [warning, error]},
                      kind: {type: string, description: "A name from docs/reference/findings.md. A finding of another release may have none"},
                      part: {enum: [setup, store, processes, engines, models, peers, index, events, calls, readiness, unknown]},
                      subject: *text, seen: *text, expected: *text, advice: *text}}}
                  processes: &processes
                    type: array
                    description: Every process that reports to the scorer, and those that stopped recently
                    items:
                      type: object
                      properties: {name: *text, role: *text, version: *text, state: {enum: [starting, ready, not ready, stopping, reconnecting, left, vanished, replaced]},
                        started_at_ms: *count, gone_seconds: *countOrNull, ingests: *flag, pools: *texts, findings: *findings}
                  index: {type: [object, "null"], properties: {endpoints: *count, models: {type: array, items: {type: object, properties: {name: *text, commit: *text}}},
                    peers: &peerSummaries {type: array, items: {type: object, properties: {cluster: *text, state: *peerState, models: *texts, caveat: *text, age_ms: *count, keys: *count, best_matches: *count}}},
                    trust: {type: array, items: {type: object, properties: {trust: *trust, trust_reason: *trustReason, meaning: *text, endpoints: *count}}}}}
                  learning: &fleetLearning {type: [object, "null"], description: "The publishers whose caches KVAtlas is learning, the least advanced first",
                    properties: {summary: *text, publishers: {type: array, items: {type: object, properties: {name: *text, progress: *text}}}}}
                  hint: &hint {type: [string, "null"], description: "Why the index lacks engines' caches, where that is no finding"}
                  own_part_only: &ownPartOnly {type: [string, "null"], description: "Set if the response covers only this process. It says why no scorer responded"}
        default: *error
  /v1/overview:
    get:
      tags: [every process]
      operationId: overview
      summary: The data of the dashboard's Overview tab, with findings, states and the last hour
      parameters:
        - {in: query, name: model, schema: *text, description: "`now`, `total` and `steps` are then this model's"}
        - {in: query, name: engine, schema: *text, description: "An engine's address, instead of `model`. Its range is always 10m, in steps of 10 s"}
        - {in: query, name: range, schema: &range {enum: [10m, 1h]}, description: "Default: 10m in a process's first ten minutes, then 1h"}
      responses:
        "200":
          description: The overview
          content:
            application/json:
              schema:
                type: object
                properties:
                  findings: *findings
                  merged_findings: *findings
                  engines: &members {type: array, items: {type: object, properties: {name: *text, address: *text, state: *text, models: *texts, disagreement: *text, cluster: *text}}}
                  has_pool: {type: boolean, description: A picker is known. Otherwise the engines are those of the index and of the ingestors' pools}
                  missing_engines: {type: integer, description: "The engines whose KV events should reach the index, and do not"}
                  peers: *members
                  stores: {type: array, items: *members, description: The nodes of each Raft store}
                  index:
                    type: [object, "null"]
                    properties:
                      cluster: *text
                      state: *text
                      blocks: *count
                      peers: *peerSummaries
                      history:
                        type: object
                        description: The Score calls of all scorers and models, and the KV event messages, over `range`
                        properties:
                          now: &indexSpan
                            type: object
                            properties: {seconds: *count, calls: *count, failed: *count, refused: *count, rejected: *count, prompt_tokens: *count, matched_tokens: *count,
                              rejected_unexpectedly: {type: integer, description: "The part of `rejected` that is not the normal operation of a picker"},
                              p50_seconds: {type: [number, "null"]}, p99_seconds: {type: [number, "null"]},
                              messages: *count, age_ms: *countOrNull, blocks: *countOrNull, engines: *countOrNull}
                          total: *indexSpan
                          steps: {type: array, items: *indexSpan}
                          age_seconds: {type: number, description: Since the end of the last step}
                  hint: *hint
                  awaits_candidates: {type: boolean, description: "The pool is empty, and callers of Pick are to bring its engines"}
                  learning: *fleetLearning
                  processes: *processes
                  under_way: {type: [object, "null"], description: "The requests at this moment, of `model` or `engine` if that is given",
                    properties: {waiting_at_pickers: *count, longest_wait_seconds: *count, waiting_in_engines: *count, running: *count}}
                  saturated: {type: array, description: The models whose working engines are all saturated while requests wait, items: {type: object, properties: {model: *text, pool: *text}}}
                  is_relayed: {type: boolean, description: "This process has no scorer or is not ready, and has asked a scorer"}
                  own_part_only: *ownPartOnly
                  demo: {type: object, description: "Only from `kvatlas demo --serve`, whose dashboard compares KVAtlas with round robin. Its fields may change"}
                  source: {enum: [decisions, engines], description: "Without a decision in the last hour, the engines' counters are used"}
                  range: *range
                  now: &figures
                    type: object
                    description: A span of time. `now` is the last 30 s, `total` the range, and a step 5 s or 30 s.
                    properties: {seconds: *number, engines: {type: [object, "null"], properties: {up: *count, all: *count}}, requests: *count, failed: *count, rejected: *count,
                      objective_requests: {type: integer, description: "The requests with a TTFT objective whose outcome is known"}, objective_met: *count,
                      retried: {type: integer, description: "With `engine`: the requests that went there first, and ended at another engine"},
                      under_way: {type: [object, "null"], description: The moment with the most requests waiting, properties: {waiting: *count, running: *count}},
                      prompt_tokens: *count, cached_tokens: *count, unreported_tokens: *count, estimated_tokens: *count, saved_seconds: *number,
                      from_metrics_tokens: {type: integer, description: "The part of `unreported_tokens` whose cached tokens are from the engines' counters"},
                      first_token: &latency {type: [object, "null"], properties: {mean: *number, p50: {type: [number, "null"]}, p95: {type: [number, "null"]}}}, answer: *latency}
                  total: *figures
                  steps: {type: array, items: *figures}
                  age_seconds: {type: number, description: Since the end of the last step}
                  models: {type: array, items: {type: object, properties: {name: *text, now: *figures, total: *figures}}}
        default: *error
  /v1/process:
    get:
      tags: [every process]
      operationId: process
      summary: What is wrong with the process itself
      responses: {"200": {description: The findings, content: {application/json: {schema: {type: object, properties: {findings: *findings}}}}}, default: *error}
  /v1/ports:
    get:
      tags: [every process]
      operationId: ports
      summary: The gRPC port of this process's scorer, or else the addresses in `epp.scorers`
      responses: {"200": {description: The port, content: {application/json: {schema: {type: object, properties: {grpc: *countOrNull, scorers: *texts}}}}}, default: *error}
  /v1/pool:
    get:
      tags: [picker]
      operationId: listPool
      summary: The endpoints that this picker's requests go to
      description: A process without a picker answers as for `/v1/pools`.
      responses: &pool
        "200": {description: Endpoints of the pool, content: {application/json: {schema: {$ref: "#/components/schemas/Pool"}}}}
        default: *error
  /v1/pools:
    get:
      tags: [every process]
      operationId: listPools
      summary: The endpoints of all pickers, once for each pool
      description: Where pickers disagree, `state` is the unhealthy state that one of them sees, and `disagreement` has all states.
      responses: *pool
  /v1/pool/{change}:
    post:
      tags: [picker]
      operationId: changePool
      summary: Adds, drains or removes an endpoint. For operators
      parameters: [{in: path, name: change, required: true, schema: {enum: [add, drain, remove]}, example: add}]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [endpoint]
              properties:
                endpoint: *text
                this_picker: {type: boolean, description: Limits a drain to the picker that is asked}
            example: {endpoint: "127.0.0.1:8000"}
      responses: *pool
  /v1/pool/drains:
    get:
      tags: [picker]
      operationId: drainProgress
      summary: The progress of a drain. A drained engine can be stopped when it has no requests, is not a P2P source, and `awaited` is empty
      parameters:
      - {in: query, name: endpoint, required: true, schema: *text, example: "127.0.0.1:8000"}
      - {in: query, name: this_picker, schema: *flag, description: Counts only the picker that is asked}
      responses: *pool
  /v1/pool/administer:
    post:
      tags: [picker]
      operationId: administer
      summary: Sends an administration command to engines. For operators
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [engines, action]
              properties:
                engines: {type: string, description: "`all`, `model=NAME`, or an engine's name, address or URL"}
                action: {enum: [load_adapter, unload_adapter, pause, load_weights, resume, reset, reset_offloaded, post]}
                name: {type: string, description: The adapter's name}
                path: {type: string, description: "Where engines read the adapter or the weights; with `post`, the route"}
                body: {description: "With `post`"}
                caches_handled: {type: boolean, description: "Go on although a cache tier would keep old blocks, or other engines would lose theirs. Otherwise the status is 409, and nothing has changed"}
                timeout_s: *u32
            example: {engines: all, action: load_adapter, name: sql, path: /adapters/sql}
      responses:
        "200":
          description: Each engine's outcome, also where it has failed
          content: {application/json: {schema: {type: object, properties: {engines: {type: array, items: {type: object,
            properties: {name: *text, address: *text, ok: *flag, status: *countOrNull, body: {}, error: *textOrNull}}},
            paused: {type: array, items: *text, description: "After a change of weights, the engines that remain paused"},
            problems: {type: array, items: *text, description: What a failed step has left behind}}}}}
        default: *error
  /v1/ingest:
    get:
      tags: [ingestor]
      operationId: ingest
      summary: The ingestor's publishers and findings
      responses:
        "200":
          description: The report
          content:
            application/json:
              schema:
                type: object
                properties:
                  findings: {type: array, items: {type: object, properties: {kind: *text, subject: *text, seen: *text, expected: *text, advice: *text, count: *count}}}
                  publishers: {type: array, items: {type: object, properties: {publisher: *text, connections: *count, replaying: *flag, replayable: *flag, is_pooled: *flag, is_stored: *flag, restarts: *count, lag: *countOrNull}}}
                  silent_peers: *texts
                  other_ingestors: *count
                  is_pool_in_doubt: {type: boolean, description: The pool could not be read completely}
                  cluster: {type: [string, "null"]}
                  engines:
                    type: array
                    items:
                      type: object
                      properties:
                        address: *text
                        can_publish: *flag
                        is_left_to_peer: *flag
                        ranks: {type: array, items: *count}
                        model: {type: [string, "null"]}
                        condition:
                          type: object
                          properties:
                            name: *text
                            is_draining: *flag
                            wants_key: *flag
                            outage: {type: [object, "null"], description: Why the engine does not respond, properties: {level: *level, seen: *text, advice: *text}}
                            event_socket: {enum: [own, elsewhere, absent, unreported], description: Where the engine says that it publishes}
        default: *error
  /v1/store:
    get:
      tags: [store node]
      operationId: storeNode
      summary: The node as it sees itself, and where the leader is
      responses: {"200": {description: The status, content: {application/json: {schema: {type: object, properties: {leader: *textOrNull, node: &object {type: object}}}}}}, default: *error}
  /v1/store/backup:
    get:
      tags: [store]
      operationId: backup
      summary: A copy of the index, as one file
      parameters: [{in: query, name: force, schema: *text, description: "`true`: also from a node that is not ready"}]
      responses: {"200": {description: The file, content: {application/octet-stream: {}}}, default: *error}
  /query:
    post:
      tags: [scorer]
      operationId: query
      summary: Dynamo's query (with `model_name`) or Mooncake's (with `model`), by token ids
      description: >-
        Counts are tokens of matched blocks, the prompt's last block included. They are cumulative:
        `cpu` is the prefix on GPU or CPU, `disk` adds the disk, and `longest_matched` remote copies.
        Unlike in Dynamo and Mooncake, a later block that is on the GPU again counts. `dp` and `scores`
        are GPU tokens by rank, and an instance has the count of its best rank. `frequencies` has, for
        each block, the ranks with it and all earlier ones on the GPU. Dynamo's form ignores `tenant_id`,
        leaves out instances that hold nothing, and answers 404 for an unknown model or `routing_group`.
        Mooncake's requires `block_size`, takes `instance_id`, lists such instances with zeros, and
        answers an unknown model with an empty tenant.
      parameters: *timeoutHeader
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/Query"}, example: {model_name: qwen, token_ids: [1, 2, 3]}}}
      responses: &dialect {"200": {description: In the form of the request's service, content: {application/json: {schema: *object}}}, default: *error}
  /query_by_hash:
    post:
      tags: [scorer]
      operationId: queryByHash
      summary: Like `/query`, by block hashes
      description: >-
        Dynamo's `block_hashes` are local, and Mooncake's `seq_hashes` or `block_hash` rolling. A salt or
        a Dynamo adapter changes the hashes themselves and gets 400. Mooncake's `lora_name` works.
      parameters: *timeoutHeader
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/Query"}, example: {model_name: qwen, block_hashes: [1]}}}
      responses: *dialect
  /workers:
    get:
      tags: [scorer]
      operationId: workers
      summary: Endpoints in Dynamo's form
      parameters: [{in: query, name: model_name, schema: *text}, {in: query, name: routing_group, schema: *text}]
      responses: &list {"200": {description: A list, content: {application/json: {schema: {type: array, items: *object}}}}, default: *error}
  /register:
    post:
      tags: [scorer]
      operationId: register
      summary: Gives a host's endpoints Dynamo's instance id
      description: Only in this process, and it connects to no engine. A host that has another id gets 409, and one beyond 16,384 gets 429
      requestBody: &worker
        required: true
        content:
          application/json:
            schema: {type: object, required: [instance_id], properties: {instance_id: {type: integer, minimum: 0, maximum: 18446744073709551615}, endpoint: *text}}
            example: {instance_id: 1, endpoint: "tcp://127.0.0.1:5557"}
      responses: {"201": &done {description: Done, content: {application/json: {schema: {type: object, properties: {status: *text}}}}}, default: *error}
  /unregister:
    post: {tags: [scorer], operationId: unregister, summary: Removes an instance id, requestBody: *worker, responses: {"200": *done, default: *error}}
  /peers:
    get: {tags: [scorer], operationId: peers, summary: "Dynamo's peers: always none", responses: *list}
  /health:
    get: {tags: [scorer], operationId: health, summary: Dynamo's health check, responses: {"200": {description: Alive}, default: *error}}
  /healthz:
    get: {tags: [every process], operationId: liveness, summary: Liveness, security: [], responses: {"200": {description: Alive, content: {text/plain: {}}}}}
  /readyz:
    get:
      tags: [every process]
      operationId: readiness
      summary: Readiness, and what the process is waiting for
      security: []
      responses:
        "200": {description: Ready, content: &ready {application/json: {schema: {type: object,
          properties: {ready: *flag, waiting: {type: array, items: {type: object, properties: {name: *text, reason: *text}}}}}}}}
        "503": {description: Not ready, content: *ready}
  /metrics:
    get: {tags: [every process], operationId: metrics, summary: Metrics, responses: {"200": {description: The metrics, content: {text/plain: {}, application/openmetrics-text: {}}}, default: *error}}
  /openapi.json:
    get: {tags: [every process], operationId: openapi, summary: This description, responses: {"200": {description: OpenAPI 3.1, content: {application/json: {schema: *object}}}, default: *error}}
components:
  securitySchemes:
    token: {type: http, scheme: bearer, description: Where access.clients lists clients}
  responses:
    Error:
      description: A failure. Retry after 429, 503 and 504, preferably at another process
      content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
  schemas:
    Error:
      type: object
      required: [error, code]
      properties:
        error: {type: string, description: What was seen and what to do}
        code: {enum: [invalid_argument, unauthenticated, permission_denied, not_found, method_not_allowed, failed_precondition, too_large, resource_exhausted, cancelled, internal, unavailable, deadline_exceeded]}
        field: {type: string, description: The part of the request that is at fault}
    ScoreRequest:
      type: object
      description: Exactly one of text, chat, completion, responses, messages, tokens, token_ids_le and keys is set
      additionalProperties: false
      properties:
        request_id: {type: string, maxLength: 128}
        model: {type: string, maxLength: 512, description: "A model, an alias or an adapter. Optional if the body names one"}
        text: *textOrNull
        chat: &chat {type: [object, "null"], description: The body of /v1/chat/completions}
        completion: &completion {type: [object, "null"], description: The body of /v1/completions}
        responses: &responses {type: [object, "null"], description: The body of /v1/responses}
        messages: &messages {type: [object, "null"], description: The body of Anthropic's /v1/messages}
        tokens: &tokens {type: [array, "null"], maxItems: 1048576, items: *u32}
        token_ids_le: &bytes {type: [string, "null"], contentEncoding: base64, description: "Token ids, 32 bits each, little-endian"}
        keys:
          type: [object, "null"]
          additionalProperties: false
          required: [values, form]
          properties: {values: *hashes, form: {enum: [key, rolling, local]}, block_size: *u32, prompt_tokens: *u32}
        lora: *textOrNull
        cache_salt: *textOrNull
        items: {type: array, items: {type: object, additionalProperties: false, required: [identifier, offset, length], properties: {identifier: *text, offset: *u32, length: *u32}}}
        candidates: {type: array, maxItems: 16384, items: {type: string, description: "[cluster/]ip[:port][#rank]"}}
        weights: {type: [object, "null"], additionalProperties: false, properties: {gpu: &weight {type: [number, "null"], minimum: 0, maximum: 1}, cpu: *weight, disk: *weight, remote: *weight}}
        limit: *u32
        include_unmatched: *flag
        include_token_ids: *flag
        include_route_keys: *flag
        estimation: {type: [object, "null"], additionalProperties: false, properties: {block_bytes: *u32, max_blocks: *u32}}
        held_prefix_only: *flag
        include_servable: *flag
        include_trace: *flag
        estimates: {type: boolean, description: "Where KV events cannot tell, also count the prompts that schedulers have reported. Adds a ticket"}
        text_keys: {type: [array, "null"], maxItems: 16384, items: {type: [integer, string]}, description: "The caller's own hashes for estimates, which it records at /v1/routes"}
        best_holders: *u32
        seed: {type: integer, minimum: 0, maximum: 18446744073709551615}
    ScoreResponse:
      type: object
      required: [model, endpoints, revision, age_ms, state, warnings, unknown_candidates]
      properties:
        request_id: *text
        model: *text
        lora: *textOrNull
        prompt_tokens: *countOrNull
        prompt_tokens_estimated: *flag
        prompt_blocks: *count
        estimated_prompt_tokens: *count
        ticket: {type: string, description: For /v1/routes/report}
        no_tokens: {type: object, description: Why the whole response is an estimate, properties: {code: *count, message: *text, field: *text, loading: *flag}}
        trace:
          type: object
          properties: {block_size: *count, held_tokens: *count, last_held_key: *textOrNull, past_tokens: *count, engine_ended: *flag, unseen_tokens: *count, intact_ms: *count,
            window_ages_ms: {type: array, items: *count}, obstacle: {enum: [none, prompt_logprobs, truncated, several_prompts]}, attention_tokens: *count, hybrid: *flag}
        prompt_extent: {enum: [whole, until_media, first_prompt]}
        endpoints: &scores
          type: array
          items:
            type: object
            properties: {cluster: *text, address: *text, candidate: *text, rank: *count, matched_blocks: *count, matched_tokens: *count, weighted_tokens: *count, reusable_tokens: *count, speculative_tokens: *count, servable_tokens: *count, unheard_ms: *count,
              estimated_tokens: *count, estimated_blocks: *count, by_medium: *media, score: *number, trust: *trust, trust_reason: *trustReason, learning: *learningPhase, incarnation: *count, block_size: *count, profile: *profile, last_event_us: *count}
        peers: *scores
        peer_states: {type: array, items: {type: object, properties: {cluster: *text, state: *peerState, age_ms: *count, has_model: *flag, engines: *peerEngines}}}
        unlisted_blocks: *count
        revision: *count
        age_ms: *count
        state: *state
        stores: *stores
        warnings: *texts
        unknown_candidates: *texts
        token_ids: {type: array, items: *u32}
        route_keys: &routeKeys {type: array, items: {type: object, properties: {profile: *profile, block_size: *count, keys: *texts}}}
        renderings:
          type: array
          items:
            type: object
            properties: {engine: *text, addresses: *texts, prompt_tokens: *count, prompt_tokens_estimated: *flag, token_ids: {type: array, items: *u32}, route_keys: *routeKeys}
    PickRequest:
      type: object
      description: Exactly one of text, chat, completion, responses, messages, tokens and token_ids_le is set
      additionalProperties: false
      properties:
        request_id: {type: [string, "null"], maxLength: 128}
        model: &name {type: [string, "null"], maxLength: 512}
        text: *textOrNull
        chat: *chat
        completion: *completion
        responses: *responses
        messages: *messages
        tokens: *tokens
        token_ids_le: *bytes
        cache_salt: *textOrNull
        candidates: *candidates
        conversation: *name
        priority: {type: [integer, "null"], minimum: -2147483648, maximum: 2147483647}
        tenant: *name
        ttl_ms: {type: [integer, "null"], minimum: 0, maximum: 3600000, description: "The ticket's lifetime after the response or its last report. Default: 60,000"}
        samples: {type: [integer, "null"], minimum: 0, maximum: 4096, description: "In a batch: the requests that have this prompt"}
        regions: {type: [array, "null"], maxItems: 64, items: {type: string, maxLength: 63}, description: "The request is rejected unless this cluster is in one of them. Empty: any"}
    Pick:
      type: object
      required: [request_id, ticket, endpoints, reason, mode, model, prompt_tokens, headers, unknown_candidates]
      properties:
        request_id: *text
        ticket: *text
        endpoints: {type: array, description: "The choice, then fallbacks", items: {type: object, properties: {address: *text, url: *text, candidate: *text, rank: *countOrNull, reusable_tokens: *count}}}
        reason: {type: string, description: "prefix, load, spill, only or batch"}
        mode: {type: string, description: "tracking, estimated, load or fallback"}
        model: *text
        prompt_tokens: *count
        headers: {type: object, additionalProperties: *text, description: To send to the first endpoint}
        source: {type: object, description: "The P2P source from which the first endpoint fetches a prefix. The last three fields are vLLM's kv_transfer_params.remote_kv_source",
          properties: {address: *text, tokens: *count, kv_request_id: *text, remote_host: *text, remote_port: *count}}
        prefill: {type: object, description: "The engine that gets the request too, if the first endpoint is SGLang in decode mode. Both bodies get the three bootstrap members",
          properties: {address: *text, url: *text, bootstrap_host: *text, bootstrap_port: *count, bootstrap_room: {type: integer, minimum: 1}, rank: *countOrNull}}
        unknown_candidates: *texts
        error: {$ref: "#/components/schemas/Error", description: "In a batch: the request was not placed"}
    Pool:
      type: object
      properties:
        drain:
          type: object
          description: In responses about a drain
          properties:
            shared: {type: boolean, description: "The store has the drain, so all pickers of the pool obey it"}
            awaited: {type: array, items: *text, description: The processes that have yet to confirm that the engine can be stopped}
            unreached: {type: array, items: *text, description: "Other pickers that go on using the engine, because storing the drain has failed. Only in the response that begins a drain"}
        troubles: *texts
        own_part_only: *ownPartOnly
        endpoints:
          type: array
          items:
            type: object
            properties: {name: *text, address: *text, url: *text, listed_by: *text, pod_uid: *text, role: *text, drained: *flag, terminating: *flag, requests: *count, conversations: *count, live_tokens: *count, kv_tokens: *count, source: *flag, bypassed: *flag, state: *text, kind: *text, version: *textOrNull,
              ranks: {type: array, items: *count}, models: *texts, base_models: *texts, pool: *text, cluster: *text, disagreement: *text,
              load: {type: [object, "null"], properties: {waiting: *count, running: *count, kv_usage: *number}},
              no_load: {type: object, properties: {level: *level, seen: *text, advice: *text}},
              peer: {type: object, properties: {region: *textOrNull, round_trip_ms: {type: [number, "null"]}, ranks: *count}},
              cause: {type: [object, "null"], properties: {level: *level, seen: *text, advice: *text}}}
    Query:
      type: object
      properties: {model_name: *textOrNull, model: *textOrNull, token_ids: *tokens, block_size: *u32OrNull, lora_name: *textOrNull, lora_id: {type: [integer, "null"]},
        block_hashes: &hashesOrNull {type: [array, "null"], items: {type: [integer, string]}}, seq_hashes: *hashesOrNull,
        cache_salt: *textOrNull, instance_id: *textOrNull, tenant_id: *textOrNull, routing_group: *textOrNull}
