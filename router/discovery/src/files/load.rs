//! From the bytes of all files to one pool.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::FileSettings;
use super::missing::MissingFiles;
use super::read::FileContent;
use crate::manifest::{
    Document, Mistake, Mistakes, Origin, PoolChoice, Read, Resolved, documents, is_about_routing,
    read_object, resolve,
};

/// The namespace of manifests that name none.
const NAMESPACE: &str = "default";

/// What was made of the files.
pub(super) struct LoadedPool {
    pub(super) resolved: Resolved,
    /// What it was made of.
    pub(super) files: Vec<FileContent>,
    /// Files that are missing and counted as if they were there.
    pub(super) kept: usize,
}

/// The pool that the files describe, or every mistake of all of them. Those that
/// are missing count as they were, unless what is there contradicts them: then
/// it was moved.
pub(super) fn load(
    settings: &FileSettings,
    there: Vec<FileContent>,
    gone: &MissingFiles,
    taken: &[FileContent],
) -> Result<LoadedPool, Mistakes> {
    let emptied = emptied(&there, taken);
    if gone.kept.is_empty() || !emptied.is_empty() {
        return load_all(settings, there, emptied);
    }
    let mut with: Vec<FileContent> = there.iter().chain(&gone.kept).cloned().collect();
    with.sort_by(|a, b| a.path.cmp(&b.path));
    match load_all(settings, with, Vec::new()) {
        Ok(loaded) => Ok(LoadedPool {
            kept: gone.kept.len(),
            ..loaded
        }),
        Err(mistakes) => load_all(settings, there, Vec::new()).map_err(|_| mistakes),
    }
}

/// A file that held manifests and now holds none was emptied by mistake, or is
/// being written.
fn emptied(there: &[FileContent], taken: &[FileContent]) -> Vec<Mistake> {
    let says_nothing = |held: &FileContent| {
        str::from_utf8(&held.bytes).is_ok_and(|text| documents(text).is_empty())
    };
    let was_emptied = |held: &&FileContent| {
        let before = taken.iter().find(|before| before.path == held.path);
        before.is_some_and(|before| {
            !Arc::ptr_eq(&before.bytes, &held.bytes)
                && before.bytes != held.bytes
                && says_nothing(held)
                && !says_nothing(before)
        })
    };
    let reason = "held manifests and holds none any more; delete the file, or write \
                  \"endpoints: []\" in a KVAtlasEndpoints to have no endpoints";
    let emptied = there.iter().filter(was_emptied);
    emptied
        .map(|held| held.mistake(0, reason.to_owned()))
        .collect()
}

fn load_all(
    settings: &FileSettings,
    files: Vec<FileContent>,
    mut mistakes: Vec<Mistake>,
) -> Result<LoadedPool, Mistakes> {
    let namespace = settings.pool_namespace.as_deref().unwrap_or(NAMESPACE);
    let (mut resources, mut skipped) = (Vec::new(), BTreeMap::<String, usize>::new());
    // If not, nobody knows whether what others refer to is there.
    let mut all_pools = mistakes.is_empty();
    for read in files.iter().flat_map(|held| read_file(held, namespace)) {
        mistakes.extend(read.mistakes);
        resources.extend(read.resources);
        all_pools &= !read.pool_unread;
        for kind in read.skipped {
            *skipped.entry(kind).or_default() += 1;
        }
    }
    for (kind, count) in skipped {
        if is_about_routing(&kind) {
            tracing::warn!(kind, count, "this kind is not supported; skipped");
        } else {
            tracing::info!(
                kind,
                count,
                "manifests of this kind say nothing to a picker; skipped"
            );
        }
    }
    let choice = PoolChoice {
        name: settings.pool_name.clone(),
        namespace: settings.pool_namespace.clone(),
    };
    let resolved = resolve(&resources, all_pools, &choice, &mut mistakes);
    match (resolved, Mistakes::of(mistakes)) {
        (Some(resolved), None) => Ok(LoadedPool {
            resolved,
            files,
            kept: 0,
        }),
        (_, Some(mistakes)) => Err(mistakes),
        (None, None) => Err(Mistakes::no_pool()),
    }
}

/// What each document of a file says.
fn read_file(held: &FileContent, namespace: &str) -> Vec<Read> {
    let unreadable = |document, reason| Read {
        mistakes: vec![held.mistake(document, reason)],
        pool_unread: true,
        ..Read::default()
    };
    let Ok(text) = str::from_utf8(&held.bytes) else {
        return vec![unreadable(0, "not UTF-8".to_owned())];
    };
    let read = |document: Document| match document.content {
        Ok(value) => {
            let origin = Origin::File {
                path: held.path.clone(),
                document: document.number,
            };
            read_object(&value, origin, namespace)
        }
        Err(reason) => unreadable(document.number, reason),
    };
    documents(text).into_iter().map(read).collect()
}
