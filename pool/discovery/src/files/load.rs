//! From the bytes of all files to one pool.

use std::collections::BTreeMap;
use std::sync::Arc;

use common_server::config::decode_text;

use super::FileSettings;
use super::missing::MissingFiles;
use super::read::FileContent;
use crate::manifest::{
    Document, ManifestError, ManifestErrors, ManifestOrigin, ParsedDocument, PoolNameFilter,
    ResolvedPool, documents, is_about_routing, read_object, resolve,
};

const DEFAULT_NAMESPACE: &str = "default";

pub(super) struct LoadedPool {
    pub(super) resolved: ResolvedPool,
    /// The files that `resolved` was built from.
    pub(super) files: Vec<FileContent>,
    /// The number of missing files whose last content is still in use.
    pub(super) kept: usize,
}

/// The pool that the files describe, or all their errors. A missing file counts with its last
/// content. If that content conflicts with the present files, the file is taken to have moved.
pub(super) fn load(
    settings: &FileSettings,
    present: Vec<FileContent>,
    missing: &MissingFiles,
    applied: &[FileContent],
) -> Result<LoadedPool, ManifestErrors> {
    let emptied = emptied(&present, applied);
    if missing.kept.is_empty() || !emptied.is_empty() {
        return load_all(settings, present, emptied);
    }

    let mut with_missing: Vec<FileContent> = present.iter().chain(&missing.kept).cloned().collect();
    with_missing.sort_by(|a, b| a.path.cmp(&b.path));
    match load_all(settings, with_missing, Vec::new()) {
        Ok(loaded) => Ok(LoadedPool {
            kept: missing.kept.len(),
            ..loaded
        }),
        Err(errors) => load_all(settings, present, Vec::new()).map_err(|_| errors),
    }
}

/// Reports files that had manifests and have none now. Such a file was emptied by mistake or is
/// being written.
fn emptied(present: &[FileContent], applied: &[FileContent]) -> Vec<ManifestError> {
    let reason = "held manifests and holds none any more; delete the file, or write \
                  \"endpoints: []\" in a KVAtlasEndpoints to have no endpoints";

    let mut errors = Vec::new();
    for file in present {
        let Some(before) = applied.iter().find(|before| before.path == file.path) else {
            continue;
        };
        let has_changed = !Arc::ptr_eq(&before.bytes, &file.bytes) && before.bytes != file.bytes;
        if has_changed && is_blank(file) && !is_blank(before) {
            errors.push(file.error(0, reason.to_owned()));
        }
    }
    errors
}

fn is_blank(file: &FileContent) -> bool {
    decode_text(&file.bytes).is_ok_and(|text| documents(&text).is_empty())
}

fn load_all(
    settings: &FileSettings,
    files: Vec<FileContent>,
    mut errors: Vec<ManifestError>,
) -> Result<LoadedPool, ManifestErrors> {
    let namespace = settings
        .pool_namespace
        .as_deref()
        .unwrap_or(DEFAULT_NAMESPACE);

    if errors.is_empty() && files.iter().all(is_blank) {
        let reason = "the file is empty, or has only comments; write one engine's host:port on each \
                      line, or manifests with an InferencePool";
        errors.extend(files.iter().map(|file| file.error(0, reason.to_owned())));
    }

    let mut resources = Vec::new();
    let mut skipped = BTreeMap::new();
    // References to pools can be checked only if every pool was read.
    let mut all_pools_read = errors.is_empty();
    for read in files.iter().flat_map(|file| read_file(file, namespace)) {
        errors.extend(read.errors);
        resources.extend(read.resources);
        all_pools_read &= !read.pool_unread;
        for kind in read.skipped {
            *skipped.entry(kind).or_default() += 1;
        }
    }
    log_skipped(skipped);

    let choice = PoolNameFilter {
        name: settings.pool_name.clone(),
        namespace: settings.pool_namespace.clone(),
    };
    let resolved = resolve(&resources, all_pools_read, &choice, &mut errors);
    if let Some(errors) = ManifestErrors::of(errors) {
        return Err(errors);
    }
    Ok(LoadedPool {
        resolved: resolved.ok_or_else(ManifestErrors::no_pool)?,
        files,
        kept: 0,
    })
}

fn log_skipped(count_by_kind: BTreeMap<String, usize>) {
    for (kind, count) in count_by_kind {
        if is_about_routing(&kind) {
            tracing::warn!(kind, count, "this kind is not supported; skipped");
        } else {
            tracing::info!(
                kind,
                count,
                "a picker does not use manifests of this kind; skipped"
            );
        }
    }
}

/// Reads each document of a file.
fn read_file(file: &FileContent, namespace: &str) -> Vec<ParsedDocument> {
    let unreadable = |document, reason| ParsedDocument {
        errors: vec![file.error(document, reason)],
        pool_unread: true,
        ..ParsedDocument::default()
    };
    let text = match decode_text(&file.bytes) {
        Ok(text) => text,
        Err(error) => return vec![unreadable(0, error.to_string())],
    };

    let read = |document: Document| match document.content {
        Ok(value) => {
            let origin = ManifestOrigin::File {
                path: file.path.clone(),
                document: document.number,
            };
            read_object(&value, origin, namespace)
        }
        Err(reason) => unreadable(document.number, reason),
    };
    documents(&text).into_iter().map(read).collect()
}
