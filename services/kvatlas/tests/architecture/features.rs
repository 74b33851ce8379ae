//! All cargo commands share their compiled dependencies. `common/features` explains how.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::assert_none;
use crate::workspace::{Workspace, cargo};

const FOR_TESTS: &str = "--edges=normal,build,dev";
const FOR_PROGRAMS: &str = "--edges=normal,build";

/// A command without a package, such as `cargo build --bin kvatlas`, selects the default members.
const DEFAULT_MEMBERS: &str = concat!(
    "--manifest-path=",
    env!("CARGO_MANIFEST_DIR"),
    "/../../Cargo.toml"
);

/// Without a target, the tree confuses a build script's copy of a crate with the program's.
static HOST: LazyLock<String> = LazyLock::new(|| {
    let version = cargo(&["-vV"]);
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    format!("--target={}", host.unwrap())
});

/// A line with name, version and features for each crate that is compiled for the selected packages.
fn compiled(selection: &str, edges: &str) -> BTreeSet<String> {
    let tree = cargo(&[
        "tree",
        selection,
        edges,
        &HOST,
        "--prefix=none",
        "--format={p} {f}",
    ]);
    tree.lines()
        .map(|line| line.trim_end_matches("(*)").trim_end().to_owned())
        .collect()
}

fn assert_shared<'a>(packages: impl IntoIterator<Item = &'a str>, all: &str, edges: &str) {
    let for_all = compiled(all, edges);
    assert!(for_all.len() > 100, "only {} crates", for_all.len());

    let mut faults = Vec::new();
    for package in packages {
        for line in compiled(&format!("--package={package}"), edges).difference(&for_all) {
            let name = line.split_inclusive(' ').next().unwrap();
            let expected: Vec<_> = for_all.iter().filter(|all| all.starts_with(name)).collect();
            faults.push(format!(
                "{package} has {line:?}, the workspace {expected:?}"
            ));
        }
    }
    assert_none(
        "crates that are compiled twice; add third-party features to common/features/Cargo.toml, \
         and our own to the package's dev-dependencies",
        &faults,
    );
}

#[test]
fn single_crate_tests_build_with_the_workspaces_cargo_features() {
    let workspace = Workspace::read();
    let names = workspace
        .packages
        .iter()
        .map(|package| package.name.as_str());
    assert_shared(names, "--workspace", FOR_TESTS);
}

#[test]
fn all_programs_build_with_the_same_cargo_features() {
    let programs = ["kvatlas", "loadtest-chaos", "loadtest-engines"];
    assert_shared(programs, DEFAULT_MEMBERS, FOR_PROGRAMS);

    // The routing studies add the paused clock.
    assert_shared(["loadtest-bench"], "--workspace", FOR_PROGRAMS);
}

#[test]
fn no_shipped_program_has_a_feature_for_tests() {
    let is_for_tests = |word| ["test-util", "in-memory", "conformance"].contains(&word);
    let lines = compiled(DEFAULT_MEMBERS, FOR_PROGRAMS);
    let faults = lines
        .iter()
        .filter(|line| line.split([' ', ',']).any(is_for_tests));
    assert_none("features for tests", &faults.cloned().collect::<Vec<_>>());
}
