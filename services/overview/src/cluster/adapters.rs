//! Pickers tell scorers the paths of their engines' adapters, which a scorer needs to compute the
//! engines' block hashes. Adapters change often, so they travel apart from the list of engines.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use common_engine::Descriptions;
use common_live::{LiveViewMember, StatusSections};
use scorer_server::{AdapterPaths, adapter_paths};
use tokio::time::sleep;

/// The section of a picker's status. It holds [`AdapterPaths`].
pub(super) const SECTION: &str = "adapters";

/// About 5,000 adapters. Further ones are left out.
const SECTION_BYTES_MAX: usize = 512 << 10;

const INTERVAL: Duration = Duration::from_millis(250);

/// What the lists may cost while adapters keep changing.
const SENT_BYTES_PER_S: f64 = 16_384.0;

/// A picker's side. Returns when the pool is dropped.
pub(super) async fn publish(mut descriptions: Descriptions, member: Arc<LiveViewMember>) {
    let mut sent = encode(AdapterPaths::new());
    descriptions.mark_changed();
    while descriptions.changed().await.is_ok() {
        let list = encode(adapter_paths(&descriptions.borrow_and_update()));

        let mut pause = INTERVAL;
        if list != sent {
            pause += Duration::from_secs_f64(list.len() as f64 / SENT_BYTES_PER_S);
            member.set_status(StatusSections::from([(SECTION.to_owned(), list.clone())]));
            sent = list;
        }
        sleep(pause).await;
    }
}

pub(super) fn encode(mut adapters: AdapterPaths) -> Bytes {
    let mut bytes = 0;
    adapters.retain(|name, paths| {
        bytes += name.len() + paths.iter().map(String::len).sum::<usize>();
        bytes <= SECTION_BYTES_MAX
    });
    serde_json::to_vec(&adapters).unwrap_or_default().into()
}

/// The adapters of all pickers. A list that cannot be read counts as empty.
pub(super) fn decode(lists: &[Bytes]) -> AdapterPaths {
    let mut all = AdapterPaths::new();
    for list in lists {
        for (name, paths) in serde_json::from_slice::<AdapterPaths>(list).unwrap_or_default() {
            all.entry(name).or_default().extend(paths);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adapter_paths_of_all_pickers_are_merged() {
        let lists = [r#"{"a":["/1"]}"#, "[]", r#"{"a":["/2"],"b":["/3"]}"#].map(Bytes::from);
        assert_eq!(encode(decode(&lists)), r#"{"a":["/1","/2"],"b":["/3"]}"#);
    }
}
