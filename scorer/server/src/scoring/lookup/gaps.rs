//! Continues the matches of sgl-router's queries across blocks whose KV events were missed.
//!
//! Linking closes such a gap, but needs the prompt's tokens. Without them, a later block is the
//! proof: SGLang's hashes are chained, and it evicts a chain from its end. So an engine that has a
//! block in GPU or host memory also has all its ancestors there.
//!
//! A listed block proves nothing if its eviction may have been missed. These two kinds do:
//!
//! | block | known to |
//! |---|---|
//! | one that the engine has announced since its last loss | the scorers that followed the store at that time |
//! | the parent in an open learning question, because a loss closes all questions | all scorers |

use hashbrown::HashMap;
use proto_model::{BlockKey, Holder, KeySpace, Medium};
use scorer_index::{HolderFilter, Match};
use scorer_replica::{BlocksSinceLoss, ReplicaContent};

use super::index_query::HolderMatch;
use super::matches::LookupBuffers;

/// The search for announced blocks ends after this many (block, holder) pairs. It begins at the prompt's
/// end, so it gives up only matches that are shorter than those pairs.
const MEMBERSHIPS_MAX: usize = 16_384;

/// The number of leading blocks that each holder is proven to have.
type ProvenBlocks = HashMap<Holder, usize>;

/// Lengthens and adds matches in `space`. Looks nothing up while all engines are exact.
pub(super) fn bridge_gaps<'plan>(
    content: &ReplicaContent,
    space: &'plan KeySpace,
    workspace: &mut LookupBuffers,
    found: &mut Vec<HolderMatch<'plan>>,
) {
    let with_gaps: HolderFilter = content.since_loss().holders(space.block_size).collect();
    if with_gaps.is_empty() {
        return;
    }

    let mut proven = proven_by_announcements(content, space, &workspace.keys, &with_gaps);
    for (holder, blocks) in proven_by_questions(content, space, &workspace.keys) {
        if with_gaps.contains(&holder) {
            let longest = proven.entry(holder).or_default();
            *longest = blocks.max(*longest);
        }
    }
    add_listed_descendants(content, workspace, &mut proven);

    let in_space = found
        .iter_mut()
        .filter(|one| std::ptr::eq(one.space, space));
    for one in in_space {
        if let Some(blocks) = proven.remove(&one.holder)
            && blocks > one.full.prefix_within(Medium::Cpu) as usize
        {
            *one = proven_match(one.holder, space, blocks);
        }
    }
    let unlisted = proven.into_iter();
    found.extend(unlisted.map(|(holder, blocks)| proven_match(holder, space, blocks)));
}

fn proven_by_announcements(
    content: &ReplicaContent,
    space: &KeySpace,
    keys: &[BlockKey],
    with_gaps: &HolderFilter,
) -> ProvenBlocks {
    let from_end = keys.iter().copied().enumerate().rev();
    let sample = from_end.filter(|(_, key)| BlocksSinceLoss::is_sampled(*key, space.block_size));

    let mut proven = ProvenBlocks::new();
    let mut memberships = 0;
    for (position, key) in sample {
        for (holder, _) in content.index().holders(key) {
            memberships += 1;
            if with_gaps.contains(&holder)
                && !proven.contains_key(&holder)
                && content.since_loss().contains(holder, key)
            {
                proven.insert(holder, position + 1);
            }
        }

        if proven.len() == with_gaps.len() || memberships >= MEMBERSHIPS_MAX {
            break;
        }
    }
    proven
}

fn proven_by_questions(
    content: &ReplicaContent,
    space: &KeySpace,
    keys: &[BlockKey],
) -> Vec<(Holder, usize)> {
    let asked = content.questions().parents_among(space, keys);

    let directory = content.directory();
    let of_holder = |(slot, blocks)| Some((directory.in_slot(slot)?.holder?, blocks));
    asked.into_iter().filter_map(of_holder).collect()
}

/// Adds the listed blocks that follow the proven ones, unless their eviction may have been missed. They
/// are those of a snapshot, or outside the recorded sample.
fn add_listed_descendants(
    content: &ReplicaContent,
    workspace: &mut LookupBuffers,
    proven: &mut ProvenBlocks,
) {
    // Most holders share the end of a system prompt, and so one lookup.
    let mut by_start: HashMap<usize, HolderFilter> = HashMap::new();
    for (holder, blocks) in proven.iter() {
        if !content.since_loss().may_have_missed_evictions(*holder) {
            by_start.entry(*blocks).or_default().insert(*holder);
        }
    }

    let LookupBuffers { keys, scratch } = workspace;
    let index = content.index();
    for (start, holders) in by_start {
        for listed in index.lookup(&keys[start..], scratch, Some(&holders)).iter() {
            let descendants = listed.prefix_within(Medium::Cpu) as usize;
            proven.insert(listed.holder, start + descendants);
        }
    }
}

/// The blocks count as on the GPU, because sgl-router does not tell it from host memory.
fn proven_match(holder: Holder, space: &KeySpace, blocks: usize) -> HolderMatch<'_> {
    let full = Match::on_gpu(holder, blocks as u32);
    HolderMatch {
        holder,
        space,
        full,
        attention: None,
        reusable: Some(full),
        tail_tokens: 0,
    }
}
