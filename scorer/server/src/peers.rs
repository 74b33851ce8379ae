//! What clusters know of each other's caches.
//!
//! | subject | module |
//! |---|---|
//! | which keys are sampled | `density` |
//! | the sample of this cluster's keys | `key_sample` |
//! | the task that collects it | `sampler` |
//! | a compact set of sampled keys | `key_set` |
//! | the copies of the peers' samples | `samples` |
//! | the task that keeps a copy current | `sync` |

mod density;
mod key_sample;
mod key_set;
mod sampler;
mod samples;
mod sync;

pub(crate) use key_sample::KEYS_MAX;
pub use sampler::{KeySampler, SilentAndDepartedEngines};
pub(crate) use samples::{CURRENT_AGE_MAX, MatchBounds};
pub use samples::{PeerSample, PeerSamples};
pub use sync::{
    GatewaySampleSource, PeerGateways, SampleFailure, SampleSource, ScorerSampleSource, follow_peer,
};
