//! The manual: its links lead somewhere, and its configurations are valid.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::assert_none;
use crate::sources::{Source, files};
use crate::workspace::root;

/// Files under `deploy/`, and the page under `docs/` that shows each without its first comment.
const SHOWN_FILES: &[(&str, &str)] = &[
    (
        "config/high-availability.yaml",
        "guides/deploy/high-availability.md",
    ),
    (
        "config/multi-cluster.yaml",
        "guides/deploy/multi-cluster.md",
    ),
];

pub(crate) fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The lines outside of code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").step_by(2).flat_map(str::lines)
}

fn headings(page: &str) -> impl Iterator<Item = &str> {
    let marked = prose(page).filter(|line| line.starts_with('#'));
    marked.map(|line| line.trim_start_matches(['#', ' ']))
}

/// As GitHub makes it.
fn anchor_of(heading: &str) -> String {
    let mut anchor = heading.to_lowercase().replace(' ', "-");
    anchor.retain(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'));
    anchor
}

/// The targets of a page's links within the repository.
fn links(page: &str) -> impl Iterator<Item = &str> {
    prose(page)
        .flat_map(|line| line.split("](").skip(1))
        .filter_map(|rest| Some(rest.split_once(')')?.0))
        .filter(|target| !target.contains("://"))
}

/// The file to which a link in the file `from` leads, if the file and the anchor exist.
fn resolve(from: &str, link: &str) -> Option<PathBuf> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let mut file = root().join(from);
    if !path.is_empty() {
        file.set_file_name(path);
    }

    if !anchor.is_empty() {
        let page = fs::read_to_string(&file).ok()?;
        headings(&page).find(|heading| anchor_of(heading) == anchor)?;
    }
    file.canonicalize().ok()
}

#[test]
fn markdown_links_resolve() {
    let mut faults = Vec::new();
    for Source { path, text } in files(&root(), &[".md"]) {
        let broken = links(&text).filter(|link| link.is_empty() || resolve(&path, link).is_none());
        faults.extend(broken.map(|link| format!("{path}: {link}")));
    }
    assert_none("broken links", &faults);
}

#[test]
fn pages_that_messages_and_comments_name_exist() {
    let endings = [
        ".rs", ".proto", ".py", ".sh", ".toml", ".yaml", ".tpl", ".txt",
    ];
    let ends_path = |letter: char| !letter.is_alphanumeric() && !"/.#-_".contains(letter);

    let mut faults = Vec::new();
    for Source { path, text } in files(&root(), &endings) {
        let broken = text
            .match_indices("docs/")
            .filter_map(|(start, _)| text[start..].split(ends_path).next())
            .map(|link| link.trim_end_matches('.'))
            .filter(|link| link.contains(".md") && resolve("README.md", link).is_none());
        faults.extend(broken.map(|link| format!("{path}: {link}")));
    }
    assert_none("pages that are named, but not there", &faults);
}

#[test]
fn docs_index_lists_every_page() {
    let index = "docs/README.md";
    let text = read(index);
    let listed: Vec<_> = links(&text).map(|link| resolve(index, link)).collect();

    let faults: Vec<_> = files(&root(), &[".md"])
        .into_iter()
        .map(|page| page.path)
        .filter(|path| path.starts_with("docs/") && path != index)
        .filter(|path| !listed.contains(&resolve(path, "")))
        .collect();
    assert_none("pages that the index lacks", &faults);
}

#[test]
fn guides_quote_the_example_files_verbatim() {
    for (file, page) in SHOWN_FILES {
        let example = read(&format!("deploy/{file}"));
        let lines = example.split_inclusive('\n');
        let content: String = lines.skip_while(|line| line.starts_with('#')).collect();

        let shown = read(&format!("docs/{page}"));
        assert!(shown.contains(content.trim()), "{page} differs from {file}");
    }
}

/// The first comment of each file has the commands that use it.
#[test]
fn the_example_configurations_are_valid_for_their_roles() {
    for entry in fs::read_dir(root().join("deploy/config")).unwrap() {
        let file = entry.unwrap().path();
        if file.ends_with("sgl-router-haproxy.cfg") {
            continue;
        }

        let text = fs::read_to_string(&file).unwrap();
        let roles: Vec<_> = text
            .lines()
            .filter_map(|line| line.strip_prefix("#   kvatlas ")?.split(' ').next())
            .collect();

        assert!(!roles.is_empty(), "{} names no command", file.display());
        for role in roles {
            check_configuration(&file, role);
        }
    }
}

fn check_configuration(file: &Path, role: &str) {
    let output = Command::new(env!("CARGO_BIN_EXE_kvatlas"))
        .env_clear()
        .args(["config", "check", "--no-files", "--role", role])
        .args(["--set", "store.node_id=1", "--config"])
        .arg(file)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{} as {role}: {output:?}",
        file.display()
    );
}
