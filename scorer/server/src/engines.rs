//! What the scorer knows of engines.
//!
//! | subject | modules |
//! |---|---|
//! | which engines serve a model, and which of them render alike | `described`, `served`, `model_engine`, `adapters`, `renderings` |
//! | which engines a model's name covers | `names` |
//! | which engine a caller's name stands for | `aliases` |
//! | what an engine says of its caches | `cache_sizes`, `hybrid_caches`, `unreported` |
//! | which engines the sample for peer clusters leaves out | `pool_facts` |
//! | which template an engine has | `probes`, `probe_record`, `template` |
//! | how an engine is asked for tokens, and how long that takes | `render`, `call`, `clients`, `publisher_clients`, `latency` |
//! | whether the tokens are right | `agreement`, `answers`, `comparisons` |
//! | all of these records, behind one type | `registry` |
//! | the tasks that keep the records current | `watch` |

mod adapters;
mod agreement;
mod aliases;
mod answers;
mod cache_sizes;
mod call;
mod clients;
mod comparisons;
mod described;
mod hybrid_caches;
mod latency;
mod model_engine;
mod names;
mod other_hashes;
mod pool_facts;
mod probe_record;
mod probes;
mod publisher_clients;
mod registry;
mod render;
mod renderings;
mod replaced_adapters;
mod served;
mod template;
mod unreported;
mod urls;
mod watch;

pub use adapters::{AdapterPaths, adapter_paths};
pub use agreement::OTHER_HITS;
pub use call::TokenizeError;
pub use described::PoolMembership;
pub use probes::Probe;
pub use registry::Engines;

pub(crate) use agreement::{HitDifference, model_entry};
pub(crate) use answers::{EngineAnswers, TokenizeFailure};
pub(crate) use clients::TokenizeClient;
pub(crate) use comparisons::{EngineAddressAndVersion, TokenMismatch, template_of};
pub(crate) use hybrid_caches::HybridCacheFlags;
pub(crate) use latency::PromptSizeClass;
pub(crate) use model_engine::ModelEngine;
pub(crate) use names::ModelEngineGroup;
pub(crate) use other_hashes::EnginesWithUnknownHashes;
pub(crate) use render::{EngineTokens, RenderRequest, RequestHash};
pub(crate) use renderings::{Rendering, RenderingId, Renderings};
pub(crate) use replaced_adapters::OldAdapterBlocks;
pub(crate) use served::BaseModel;
pub(crate) use template::APIS;
pub(crate) use unreported::{PublishersWithUnreportedBlocks, SilentPublisherIndexPosition};
pub(crate) use watch::follow as follow_engines;
