//! What clusters know of each other's caches.
//!
//! | subject | module |
//! |---|---|
//! | the sample of this cluster's keys | `key_sample` |
//! | the copies of the peers' samples | `samples` |
//! | the task that keeps a copy current | `sync` |

mod key_sample;
mod samples;
mod sync;

pub use key_sample::KeySampler;
pub use samples::{PeerSample, PeerSamples};
pub use sync::{
    GatewaySource, PeerGateways, SampleFailure, SampleSource, ScorerSource, follow_peer,
};

pub(crate) use key_sample::sampled;
pub(crate) use samples::{MatchBounds, SampledPrompt, WantedModel};
