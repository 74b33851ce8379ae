//! Looks up a prompt's blocks in one cache tier, whether or not a faster tier has them too.

use std::ops::Range;

use proto_model::{BlockKey, Holder, Medium};

use super::visit_runs;
use crate::{HolderFilter, PrefixIndex, lanes};

impl PrefixIndex {
    /// The length of the prefix that each holder has on `medium`, in blocks. Holders without the
    /// first block on `medium` are left out.
    pub fn prefixes_on(
        &self,
        keys: &[BlockKey],
        medium: Medium,
        candidates: Option<&HolderFilter>,
    ) -> Vec<(Holder, u32)> {
        let read = self.read(|root| {
            let mut prefixes = Vec::new();
            let mut report = |lane: u64, blocks: u32| {
                for holder in lanes::members(lane).filter_map(|slot| root.holder(slot)) {
                    if candidates.is_none_or(|candidates| candidates.contains(&holder)) {
                        prefixes.push((holder, blocks));
                    }
                }
            };

            // The lanes of the holders that have every block so far.
            let mut survivors = Vec::<u64>::new();
            let mut end = 0;
            visit_runs(root, keys, |set, blocks| {
                if blocks.start == 0 {
                    survivors.extend(lanes_on(medium, set));
                }
                survivors.retain_mut(|lane| {
                    let held = set
                        .binary_search_by_key(&lanes::head(*lane), |other| lanes::head(*other))
                        .map_or(0, |index| set[index] & lanes::SLOTS);
                    report(*lane & !held, blocks.start);
                    *lane &= held | !lanes::SLOTS;
                    *lane & lanes::SLOTS != 0
                });
                end = blocks.end;
                !survivors.is_empty()
            })?;

            for lane in survivors {
                report(lane, end);
            }
            Ok(prefixes)
        });
        read.unwrap_or_default()
    }

    /// The ranges of blocks that any holder accepted by `counts` has on `medium`. The ranges are in
    /// order, and adjacent ones are joined. They end before the first block that the index does not
    /// have at all.
    pub fn ranges_on(
        &self,
        keys: &[BlockKey],
        medium: Medium,
        counts: impl Fn(Holder) -> bool,
    ) -> Vec<Range<u32>> {
        let read = self.read(|root| {
            let mut ranges = Vec::<Range<u32>>::new();
            visit_runs(root, keys, |set, blocks| {
                let is_held = lanes_on(medium, set)
                    .flat_map(lanes::members)
                    .filter_map(|slot| root.holder(slot))
                    .any(&counts);
                if is_held {
                    match ranges.last_mut() {
                        Some(last) if last.end == blocks.start => last.end = blocks.end,
                        _ => ranges.push(blocks),
                    }
                }
                true
            })?;
            Ok(ranges)
        });
        read.unwrap_or_default()
    }
}

fn lanes_on(medium: Medium, set: &[u64]) -> impl Iterator<Item = u64> {
    set.iter()
        .copied()
        .filter(move |lane| lanes::medium(*lane) == medium as usize)
}
