//! Hybrid models: an engine reuses a prefix only if every KV-cache group holds the blocks that it
//! needs to continue from there.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use proto_model::{BlockKey, Holder, KeySpace, Source};
use scorer_index::Scratch;

use crate::replica::{Content, Directory, KnownPublisher};

/// A group's number, and how many of a prefix's last blocks the group must hold.
type Need = (u16, u32);

/// Holders by what their groups need, and by the length of their prefixes.
type ByNeeds = HashMap<Vec<Need>, BTreeMap<usize, Vec<Holder>>>;

/// For every holder of a hybrid model, the longest prefix that all its groups can continue from.
/// `held` gives each holder's upper bound, in blocks.
pub(crate) fn reusable_prefixes(
    content: &Content,
    space: &KeySpace,
    keys: &[BlockKey],
    held: impl Iterator<Item = (Holder, usize)>,
    scratch: &mut Scratch,
) -> HashMap<Holder, usize> {
    let mut agreed = HashMap::new();
    let by_needs = by_needs(&content.directory(), space, held, &mut agreed);
    let scope = space.scope();

    for (needs, mut by_length) in by_needs {
        // The longest prefix comes first, because a holder that fails is tried with a shorter one.
        while let Some((length, mut holders)) = by_length.pop_last() {
            for (group, blocks) in &needs {
                let needed = length.min(*blocks as usize);
                let markers: Vec<_> = keys[length - needed..length]
                    .iter()
                    .rev()
                    .map(|key| space.marker_key(scope, *group, *key))
                    .collect();
                let held_markers = matched_blocks(content, &markers, scratch);

                holders.retain(|holder| {
                    let held = held_markers.get(holder).copied().unwrap_or(0);
                    if held < needed {
                        // Try next the longest prefix that ends before the missing block.
                        let shorter = by_length.entry(length - held - 1).or_default();
                        shorter.push(*holder);
                    }
                    held >= needed
                });
            }
            agreed.extend(holders.into_iter().map(|holder| (holder, length)));
        }
    }
    agreed
}

/// How many of the leading `keys` each holder has.
fn matched_blocks(
    content: &Content,
    keys: &[BlockKey],
    scratch: &mut Scratch,
) -> HashMap<Holder, usize> {
    let matches = content.index().lookup(keys, scratch, None);
    matches
        .iter()
        .map(|found| (found.holder, found.blocks as usize))
        .collect()
}

/// The holders whose groups must be looked up. A route says nothing about what groups will hold, so
/// routed holders of hybrid models get 0 blocks in `agreed`.
fn by_needs(
    directory: &Directory,
    space: &KeySpace,
    held: impl Iterator<Item = (Holder, usize)>,
    agreed: &mut HashMap<Holder, usize>,
) -> ByNeeds {
    let mut by_needs = ByNeeds::new();
    if !directory.is_hybrid(&space.model) {
        return by_needs;
    }

    for (holder, blocks) in held {
        let Some((known, source)) = directory.holder(holder) else {
            continue;
        };
        // An engine without events counts as hybrid, like the other engines of its model.
        let is_hybrid = !known.groups.is_empty() || known.is_routed_only();
        if source != Source::Confirmed && is_hybrid {
            agreed.insert(holder, 0);
            continue;
        }

        let needs: Vec<Need> = needs(known, space).flatten().collect();
        if !needs.is_empty() {
            let by_length = by_needs.entry(needs).or_default();
            by_length.entry(blocks).or_default().push(holder);
        }
    }
    by_needs
}

/// Whether the publisher may reuse less than the index shows. That is so if one of its groups has
/// unknown needs or another block size, or if it has not announced a group that another publisher
/// of the model has.
pub(crate) fn is_doubtful(directory: &Directory, known: &KnownPublisher, space: &KeySpace) -> bool {
    needs(known, space).any(|need| need.is_none())
        || (!known.is_routed_only() && directory.lacks_group(known, &space.model))
}

/// The need of each of the publisher's groups in this space; `None` where it is unknown.
fn needs<'a>(
    known: &'a KnownPublisher,
    space: &'a KeySpace,
) -> impl Iterator<Item = Option<Need>> + use<'a> {
    let same = move |other: &&KeySpace| other.model == space.model;
    known.groups.iter().filter(same).map(move |other| {
        let group = other.group()?;
        let blocks = group.needs.blocks(space.block_size)?;
        (other.block_size == space.block_size).then_some((group.number, blocks))
    })
}
