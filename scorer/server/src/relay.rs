//! What a scorer passes on without using it: engines' metrics samples to other pickers, and a sample
//! of its keys to peers.

mod key_sample;
mod readings;

pub use key_sample::KeySampler;
pub(crate) use key_sample::{KEYS_MAX, SPACES_MAX, sampled};
pub use readings::ReadingRelay;
