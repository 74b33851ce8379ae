//! The shape of the project as a test: who may import whom, and who owns which library. The reasons
//! are in `docs/contributing/architecture.md`.
//!
//! `KVATLAS_WRITE_GOLDEN=1` writes the graph, the printed configuration and the references of
//! settings and findings anew after a wanted change.

mod engine_flags;
mod features;
mod findings;
mod manual;
mod module_order;
mod rules;
mod score_reference;
mod settings;
mod sources;
mod workspace;

use std::fmt::Write;
use std::fs;

use workspace::{Kind, Package, Workspace, root};

const WRITE_GOLDEN: &str = "KVATLAS_WRITE_GOLDEN";

fn assert_none(what: &str, faults: &[String]) {
    assert!(faults.is_empty(), "{what}:\n  {}", faults.join("\n  "));
}

/// One paragraph per package: ours, others', and what only its tests use.
fn drawn(workspace: &Workspace) -> String {
    let mut text = String::new();
    for package in &workspace.packages {
        writeln!(text, "{}", package.name).unwrap();
        let rows = [
            ("ours", package.imports(workspace, Kind::Normal, true)),
            ("uses", package.imports(workspace, Kind::Normal, false)),
            ("build", package.imports(workspace, Kind::Build, false)),
            ("tests", package.imports(workspace, Kind::Test, true)),
        ];
        for (label, names) in rows {
            if !names.is_empty() {
                writeln!(text, "  {label}: {}", names.join(" ")).unwrap();
            }
        }
    }
    text
}

/// Compares a file below the root with what the code gives, or writes it anew.
fn assert_golden(path: &str, seen: &str) {
    if std::env::var_os(WRITE_GOLDEN).is_some() {
        fs::write(root().join(path), seen).unwrap();
        return;
    }
    let agreed = fs::read_to_string(root().join(path)).unwrap_or_default();
    let changed: Vec<String> = seen
        .lines()
        .filter(|line| !agreed.lines().any(|old| old == *line))
        .map(|line| format!("now:    {line}"))
        .chain(
            agreed
                .lines()
                .filter(|line| !seen.lines().any(|new| new == *line))
                .map(|line| format!("agreed: {line}")),
        )
        .collect();
    assert!(
        seen == agreed,
        "{path} differs; if that is wanted, run this test with {WRITE_GOLDEN}=1 and commit \
         the file:\n  {}",
        changed.join("\n  ")
    );
}

#[test]
fn dependency_graph_matches_golden_file() {
    let path = "services/kvatlas/tests/architecture/dependencies.txt";
    assert_golden(path, &drawn(&Workspace::read()));
}

#[test]
fn crate_dependencies_follow_the_layering_rules() {
    let workspace = Workspace::read();
    let mut faults = Vec::new();

    for package in &workspace.packages {
        let Some(allowed) = rules::imports_of(&package.name) else {
            faults.push(format!("{} has no rule: add it to rules.rs", package.name));
            continue;
        };
        for name in package.imports(&workspace, Kind::Normal, true) {
            if !allowed.normal(&name) {
                faults.push(format!("{} must not import {name}", package.name));
            }
        }
        for name in package.imports(&workspace, Kind::Test, true) {
            if !allowed.in_tests(&name) {
                let fault = format!("{} must not import {name} in tests", package.name);
                faults.push(fault);
            }
        }
    }

    assert_none("imports against the direction", &faults);
}

#[test]
fn roles_of_the_index_do_not_import_the_router() {
    let sources = sources::rust_files(&root());
    let mut faults = Vec::new();

    for role in rules::INDEX_ROLES {
        let module = format!("services/kvatlas/src/roles/{role}");
        let mut files = sources
            .iter()
            .filter(|file| file.path.starts_with(&module))
            .peekable();
        assert!(files.peek().is_some(), "{module} does not exist");

        for file in files {
            let imports = [" router_", "(router_", "::picker::"].into_iter();
            let found = imports.filter(|import| file.text.contains(import));
            faults.extend(found.map(|import| format!("{} has {import}", file.path)));
        }
    }

    assert_none("the router in the index's roles", &faults);
}

#[test]
fn product_crates_do_not_depend_on_loadtest_crates() {
    let workspace = Workspace::read();

    let mut faults = Vec::new();
    for package in workspace.packages.iter().filter(|p| p.is_product()) {
        for kind in [Kind::Normal, Kind::Build] {
            let ours = package.imports(&workspace, kind, true);
            let load_tests = ours.iter().filter(|name| name.starts_with("loadtest-"));
            faults.extend(load_tests.map(|name| format!("{} imports {name}", package.name)));
        }
    }

    assert_none("load tests in the product", &faults);
}

#[test]
fn restricted_libraries_are_used_only_by_their_owner_crates() {
    let workspace = Workspace::read();
    let mut faults = Vec::new();

    for package in workspace.packages.iter().filter(|p| p.is_product()) {
        for kind in [Kind::Normal, Kind::Build] {
            for library in package.imports(&workspace, kind, false) {
                if let Some(owners) = rules::owners_of(&library)
                    && !owners.contains(&package.name.as_str())
                {
                    let owners = owners.join(", ");
                    faults.push(format!("{}: {library} belongs to {owners}", package.name));
                }
            }
        }
    }

    assert_none("libraries outside the crates that own them", &faults);
}

#[test]
fn sync_cores_have_no_runtime_and_no_sockets() {
    let workspace = Workspace::read();
    let mut faults = Vec::new();

    for name in rules::SYNC_CORES {
        let Some(package) = workspace.packages.iter().find(|p| p.name == name) else {
            faults.push(format!("{name} is not in the workspace"));
            continue;
        };
        for library in package.imports(&workspace, Kind::Normal, false) {
            if rules::ASYNC_LIBRARIES.contains(&library.as_str()) {
                faults.push(format!("{name} must not import {library}"));
            }
        }
    }

    assert_none("sync cores that are none", &faults);
}

#[test]
fn only_programs_use_anyhow() {
    let workspace = Workspace::read();

    let faults: Vec<String> = workspace
        .packages
        .iter()
        .filter(|package| !package.folder.starts_with("services/"))
        .filter(|package| package.is_product())
        .filter(|package| {
            package
                .imports(&workspace, Kind::Normal, false)
                .contains(&"anyhow".to_owned())
        })
        .map(|package| format!("{}: give it an error type", package.name))
        .collect();

    assert_none("anyhow in libraries", &faults);
}

#[test]
fn crates_are_listed_named_by_folder_and_inherit_lints_and_versions() {
    let workspace = Workspace::read();
    let mut faults = Vec::new();

    for package in &workspace.packages {
        // Users install the program by its own name.
        let expected = match package.folder.as_str() {
            "services/kvatlas" => "kvatlas".to_owned(),
            // Commands do not name the group.
            folder if folder.starts_with("loadtest/") => {
                format!("loadtest-{}", folder.rsplit('/').next().unwrap())
            }
            folder => folder.replace('/', "-"),
        };
        if package.name != expected {
            faults.push(format!("{}: its name should be {expected}", package.folder));
        }

        let manifest = package.manifest();
        if !manifest.contains("[lints]\nworkspace = true\n") {
            faults.push(format!("{}: no [lints] workspace = true", package.folder));
        }
        if !workspace
            .manifest
            .contains(&format!("\"{}\",", package.folder))
        {
            let fault = format!("{}: not listed in the root manifest", package.folder);
            faults.push(fault);
        }
        faults.extend(own_versions(package, &manifest));
    }

    assert_none("irregular manifests", &faults);
}

/// Versions are chosen once, in the root manifest.
fn own_versions(package: &Package, manifest: &str) -> Vec<String> {
    let mut faults = Vec::new();
    let mut in_dependencies = false;
    for line in manifest.lines() {
        if line.starts_with('[') {
            in_dependencies = line.contains("dependencies");
        } else if in_dependencies && (line.contains(" = \"") || line.contains("version =")) {
            let fault = format!("{}: {line}: choose it in the root manifest", package.folder);
            faults.push(fault);
        }
    }
    faults
}

#[test]
fn rustls_with_ring_is_the_only_tls_library() {
    let lock = fs::read_to_string(root().join("Cargo.lock")).unwrap();
    let faults: Vec<String> = rules::FOREIGN_TLS
        .iter()
        .filter(|name| lock.contains(&format!("name = \"{name}\"\n")))
        .map(|name| format!("{name}: `cargo tree -i {name}` says through whom"))
        .collect();
    assert_none("another TLS in Cargo.lock", &faults);
}

#[test]
fn a_step_of_a_decision_imports_only_earlier_steps() {
    let steps = rules::DECISION_STEPS;
    let mut faults = Vec::new();
    let mut imports = 0;

    for source in sources::rust_files(&root()) {
        let Some(path) = source.path.strip_prefix("router/decision/src/") else {
            continue;
        };
        let module = path.split(['/', '.']).next().unwrap();

        // The decider runs all steps, and the signal for autoscalers reads them. Other modules lie below them.
        let may_import = match module {
            "decider" | "needs" | "lib" => steps.len(),
            _ => steps.iter().position(|step| *step == module).unwrap_or(0),
        };
        for (position, step) in steps.iter().enumerate() {
            if *step != module && source.text.contains(&format!("crate::{step}::")) {
                imports += 1;
                if position >= may_import {
                    faults.push(format!("{} imports {step}", source.path));
                }
            }
        }
    }

    assert!(imports > 20, "only {imports} imports of steps were found");
    assert_none("imports against the order of the steps", &faults);
}

#[test]
fn the_architecture_page_names_files_that_exist() {
    let page = fs::read_to_string(root().join("docs/contributing/architecture.md")).unwrap();
    let folders = [
        "common/",
        "proto/",
        "pool/",
        "indexer/",
        "scorer/",
        "router/",
        "simulator/",
        "services/",
        "loadtest/",
    ];

    let quoted = page
        .lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2));
    let paths: Vec<&str> = quoted
        .filter(|text| folders.iter().any(|folder| text.starts_with(folder)))
        .collect();
    assert!(paths.len() > 20, "the page names {} paths", paths.len());

    let missing = paths.iter().filter(|path| !root().join(path).exists());
    let missing: Vec<String> = missing.map(ToString::to_string).collect();
    assert_none(
        "in docs/contributing/architecture.md, but not there",
        &missing,
    );
}

#[test]
fn root_clippy_bans_are_repeated_in_every_clippy_file() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap_or_default();
    let banned = |text: &str| -> Vec<String> {
        text.lines()
            .filter(|line| line.trim_start().starts_with("{ path"))
            .map(str::to_owned)
            .collect()
    };

    let root_bans = banned(&read("clippy.toml"));
    assert!(!root_bans.is_empty());

    let mut faults = Vec::new();
    for path in rules::CLIPPY_FILES {
        let own = banned(&read(path.file));
        for ban in &root_bans {
            let lifted = path.may_lift.iter().any(|name| ban.contains(name));
            if !own.contains(ban) && !lifted {
                faults.push(format!("{}: lacks {ban}", path.file));
            }
        }
        for name in path.must_ban {
            if !own.iter().any(|ban| ban.contains(name)) {
                faults.push(format!("{}: does not ban {name}", path.file));
            }
        }
    }

    assert_none("bans that do not hold everywhere", &faults);
}
