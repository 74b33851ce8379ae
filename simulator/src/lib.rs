//! Simulated vLLM engines: prefix cache, scheduler, OpenAI HTTP, metrics, events.
//!
//! [`engine`] has no clock and no sockets, so virtual time can drive it. [`EngineSim`] adds vLLM's
//! sockets and the wall clock. `docs/contributing/testing.md` describes their use and the recordings that they
//! were compared with. The crate shares no code with the rest of KVAtlas, so that tests can hold the
//! two against each other.
//!
//! The simulator copies these behaviours of running engines of vLLM 0.32:
//!
//! - Metrics change only when a step ends, so an engine looks idle in a long prompt's first step.
//! - `x-data-parallel-rank` names a rank; otherwise the least loaded one is taken. A rank that does
//!   not exist gets 400, but a stream gets status 200 and an error event. `/v1/responses` ignores
//!   the header.
//! - `response.created` is sent before the prompt is computed.
//!
//! A request's [`MULTIMODAL_DELAY_HEADER`] simulates the time in which vLLM's front end prepares
//! pictures or audio.
//!
//! `/sleep` follows vLLM's source, because vLLM cannot sleep on CPUs. Unlike vLLM's, the server
//! of a dead core stays. `n` above 1, several prompts and sounds are refused. 65,536 requests may wait,
//! and further ones get 503. Messages are lost while there is no subscriber, and beyond 100,000 queued.
//!
//! | route for tests | what |
//! |---|---|
//! | `GET /debug/truth[?id=...]` | prompt, cached and generated tokens of requests, by `x-request-id` |
//! | `GET /debug/state` | requests, load, totals, the next message's number, whether a subscriber is there |
//! | `PUT /debug/faults` | replaces all faults (`server/shared.rs`) |
//! | `POST /debug/restart` | cuts connections, empties the cache, and numbers messages from 0 |

pub mod engine;
mod kv_events;
pub mod link;
pub mod process;
pub mod publisher;
mod server;

pub use kv_events::event_batch;
pub use publisher::EventsEndpoint;
pub use server::{
    ActualCacheHit, DisaggregationMode, EngineCoreState, EngineSim, Faults,
    MULTIMODAL_DELAY_HEADER, SecondaryTiersConfig, SimConfig, Stats, StepObserver, Tokenizer,
    port_above, start_worker, unix_time,
};
