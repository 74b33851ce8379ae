//! The modules of a folder import each other in one direction. Tests and comments are exempt.

use crate::rules::{MODULE_ORDERS, ModuleOrder};
use crate::sources::{self, Source};
use crate::{assert_none, root};

#[test]
fn a_module_imports_only_earlier_modules() {
    let sources = sources::rust_files(&root());
    let faults: Vec<_> = MODULE_ORDERS
        .iter()
        .flat_map(|order| faults_of(order, &sources))
        .collect();

    assert_none("imports against the order of the modules", &faults);
}

#[test]
fn every_spelling_of_an_upward_import_is_a_fault() {
    let order = ModuleOrder {
        folder: "a/src",
        modules: &["low", "high"],
    };
    let faults_with = |text: &str| {
        let files = [
            ("a/src/low/part.rs", text),
            ("a/src/high.rs", "use crate::low::Low;"),
        ];
        let sources = files.map(|(path, text)| Source {
            path: path.to_owned(),
            text: text.to_owned(),
        });
        faults_of(&order, &sources).len()
    };

    assert_eq!(faults_with("use crate::high::High;"), 1);
    assert_eq!(faults_with("let _ = super::super::high::make();"), 1);
    assert_eq!(faults_with("use crate::{low::{A, B},\n high::C};"), 1);
    assert_eq!(faults_with("use crate::ReExported;"), 1);
    assert_eq!(faults_with("use crate::*;"), 1);

    assert_eq!(faults_with("pub(super) use super::high::Own;"), 0);
    assert_eq!(faults_with("/// See [`crate::high`]."), 0);
    assert_eq!(faults_with("mod tests {\n use crate::high::High;\n}"), 0);
}

fn faults_of(ModuleOrder { folder, modules }: &ModuleOrder, sources: &[Source]) -> Vec<String> {
    let parent = module_path(folder);
    let mut faults = Vec::new();
    let mut missing = modules.to_vec();
    let mut imports = 0;

    for Source { path, text } in sources {
        if !path.starts_with(&format!("{folder}/")) {
            continue;
        }
        let own_path = module_path(path);
        let module = own_path[parent.len()];
        missing.retain(|listed| *listed != module);
        if module == "lib" || own_path.iter().any(|name| name.ends_with("tests")) {
            continue;
        }
        let Some(position) = modules.iter().position(|listed| *listed == module) else {
            faults.push(format!("{path} has no position: add {module} to rules.rs"));
            continue;
        };

        // The parent's own items and its re-exports are in no list, so they are faults too.
        for imported in imported_paths(&own_path, text) {
            if let Some([name, ..]) = imported.strip_prefix(&parent[..]) {
                imports += 1;
                if !modules[..=position].contains(name) {
                    faults.push(format!("{path} imports {}", imported.join("::")));
                }
            }
        }
    }

    if imports == 0 {
        faults.push(format!("no import was found in {folder}"));
    }
    for module in missing {
        faults.push(format!("{folder} has no {module}: remove it from rules.rs"));
    }
    faults
}

/// The names from the crate's root to a file or folder.
fn module_path(path: &str) -> Vec<&str> {
    let names = path.trim_end_matches(".rs").split('/');
    names.skip_while(|name| *name != "src").skip(1).collect()
}

/// What each path with `crate::` or `super::` leads to, from the crate's root.
fn imported_paths<'a>(module: &[&'a str], text: &'a str) -> Vec<Vec<&'a str>> {
    let code = text.split("mod tests {").next().unwrap();
    let mut rest = code;
    let mut found = Vec::new();

    let next_path = |text: &str| {
        text.find("crate::")
            .into_iter()
            .chain(text.find("super::"))
            .min()
    };
    while let Some(offset) = next_path(rest) {
        let (before, tree) = code.split_at(code.len() - rest.len() + offset);
        let is_comment = before.rsplit('\n').next().unwrap().contains("//");
        // A macro names its own crate for its callers.
        let is_for_callers = before.ends_with('$');

        let mut paths = Vec::new();
        rest = read_tree(tree, module.to_vec(), &mut paths);
        if !is_comment && !is_for_callers {
            found.extend(paths);
        }
    }
    found
}

/// Adds the paths of a tree such as `a::{b, c::d}`, which begins at `path`. Returns the text after it.
fn read_tree<'a>(text: &'a str, mut path: Vec<&'a str>, found: &mut Vec<Vec<&'a str>>) -> &'a str {
    let mut rest = text.trim_start();
    if rest.starts_with('{') {
        while rest.starts_with(['{', ',']) {
            rest = read_tree(&rest[1..], path.clone(), found);
            rest = rest.trim_start_matches(|c| c != ',' && c != '}');
        }
        return rest.strip_prefix('}').unwrap_or(rest);
    }

    let after = rest.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_' || c == '*');
    match &rest[..rest.len() - after.len()] {
        "crate" => path.clear(),
        "super" => _ = path.pop(),
        "" | "self" => {}
        name => path.push(name),
    }

    if let Some(subtree) = after.strip_prefix("::") {
        return read_tree(subtree, path, found);
    }
    found.push(path);
    after
}
