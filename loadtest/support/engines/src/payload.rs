//! The payloads of the KV-event messages that load tests send.

use anyhow::Result;
use simulator::engine::{CacheEvent, VllmVersion};
use simulator::event_batch;

use crate::prompts::BLOCK_SIZE;

/// The payload of a message of an [`Engine`](crate::Engine): vLLM 0.32, [`BLOCK_SIZE`].
pub fn payload(timestamp: f64, events: &[CacheEvent]) -> Result<Vec<u8>> {
    event_batch(VllmVersion::V0_32, timestamp, 0, BLOCK_SIZE, events)
}

/// Overwrites a payload's timestamp, in seconds since the Unix epoch.
pub fn stamp(payload: &mut [u8], timestamp: f64) {
    // A list of three, then a 64-bit float.
    assert_eq!(payload[..2], [0x93, 0xcb], "not a payload of this module");
    payload[2..10].copy_from_slice(&timestamp.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prompts::Prompt;

    #[test]
    fn restamped_payload_equals_one_encoded_at_that_time() {
        let prompt = Prompt::unique(1, 2);
        let events = [CacheEvent::Removed(9.into()), prompt.stored(&[7, 8], 0..2)];
        let mut early = payload(1.5, &events).unwrap();
        let late = payload(2.25, &events).unwrap();
        assert_ne!(early, late);
        stamp(&mut early, 2.25);
        assert_eq!(early, late);
    }
}
