//! The tables of `docs/reference/configuration.md` come from the types of the configuration.
//!
//! A row's text is the first paragraph of the field's doc comment. Its default is what
//! `kvatlas config print` shows, unless that paragraph ends with `Default: ….` or `Required.`

use std::fmt::Write;
use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::assert_golden;
use crate::sources::{Source, rust_files};
use crate::workspace::root;

const PAGE: &str = "docs/reference/configuration.md";
const TABLE_HEAD: &str = "| Setting | Default | Description |\n|---|---|---|\n";
const GENERAL_HEADING: &str = "\n## General settings\n";

/// The least that gives every list an element and every optional section a value.
const COMPLETE: [&str; 6] = [
    "epp.peers=[{name: a, url: 'http://a'}]",
    "ingest.connect=[{address: 'tcp://a:1'}]",
    "scorer.peers=[{name: a, urls: ['a:1']}]",
    "scorer.shared_tiers=[{medium: disk}]",
    "scorer.stores=[{backend: raft, addresses: ['a:1']}]",
    "models=[{name: m, engine: {algorithm: sha256_cbor}, adapters: [{name: a}]}]",
];

fn printed(flags: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvatlas"));
    command.env_clear().args(["config", "print"]).args(flags);
    command.args(COMPLETE.iter().flat_map(|setting| ["--set", setting]));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

struct Field {
    key: String,
    /// Without `Option` and `Vec`.
    type_name: String,
    description: String,
}

/// The fields that users can set, if `name` is a section: a struct that refuses unknown keys.
fn fields_of(name: &str, sources: &[Source]) -> Option<Vec<Field>> {
    let heads = ["pub", "pub(crate)"]
        .map(|public| format!("unknown_fields)]\n{public} struct {name} {{\n"));
    let body_in = |text: &str| {
        Some(
            heads
                .iter()
                .find_map(|head| text.split_once(head))?
                .1
                .to_owned(),
        )
    };
    let mut bodies = sources.iter().filter_map(|source| body_in(&source.text));
    let body = bodies.next()?;
    assert!(bodies.next().is_none(), "two sections are called {name}");
    let (mut fields, mut comment, mut attributes) = (Vec::new(), String::new(), String::new());
    for line in body.lines().take_while(|line| *line != "}").map(str::trim) {
        let field = line.split_once(": ").filter(|_| line.starts_with("pub"));
        if let Some(text) = line.strip_prefix("///") {
            comment += if text.is_empty() { "\n" } else { text };
        } else if let Some((name, of_type)) = field {
            let renamed = attributes.split("rename = \"").nth(1);
            let key =
                renamed.map_or_else(|| name.rsplit(' ').next(), |rest| rest.split('"').next());
            let type_name = of_type
                .trim_end_matches([',', '>'])
                .rsplit(['<', ':'])
                .next();
            if !attributes.contains("serde(skip)") {
                fields.push(Field {
                    key: key.unwrap().to_owned(),
                    type_name: type_name.unwrap().to_owned(),
                    description: comment.lines().next().unwrap_or("").trim().to_owned(),
                });
            }
            (comment, attributes) = Default::default();
        } else {
            attributes += line;
        }
    }
    Some(fields)
}

/// Appends the rows of a section whose printed form is `values`.
fn rows(prefix: &str, fields: &[Field], values: &Value, sources: &[Source], table: &mut String) {
    let keys: Vec<_> = fields.iter().map(|field| &field.key).collect();
    let printed = values
        .as_object()
        .unwrap_or_else(|| panic!("give {prefix} a value in COMPLETE"));
    assert_eq!(keys, Vec::from_iter(printed.keys()), "the keys of {prefix}");
    for field in fields {
        let (key, value) = (format!("{prefix}{}", field.key), &values[&field.key]);
        let text = field.description.as_str();
        let stated = text.rsplit_once(" Default: ");
        let stated = stated.or_else(|| Some((text.strip_suffix(" Required.")?, "required")));
        if let (None, Some(inner)) = (stated, fields_of(&field.type_name, sources)) {
            match value.get(0) {
                Some(element) => rows(&format!("{key}[]."), &inner, element, sources, table),
                None => rows(&format!("{key}."), &inner, value, sources, table),
            }
            continue;
        }
        assert!(!text.is_empty(), "{key} needs a doc comment");
        let shown = match value {
            Value::Null => "none".to_owned(),
            Value::String(text) if text.is_empty() => "none".to_owned(),
            Value::String(text) => format!("`{text}`"),
            other => format!("`{other}`"),
        };
        let (text, default) = stated.unwrap_or((text, &shown));
        let [default, text] = [default, text].map(|cell| cell.trim_end_matches('.'));
        writeln!(table, "| `{key}` | {default} | {text} |").unwrap();
    }
}

/// The heading above the table that a row belongs to. Only its beginning, for `## NAME: …`.
fn heading_of(row: &str, page: &str) -> String {
    let section = row.split(['`', '.', '[']).nth(1).unwrap();
    let heading = format!("\n## {section}: ");
    if page.contains(&heading) {
        heading
    } else {
        GENERAL_HEADING.to_owned()
    }
}

/// Replaces the rows of all tables of settings.
fn with_tables(page: &str, rows: &[&str]) -> String {
    let mut parts = page.split(TABLE_HEAD);
    let mut written = parts.next().unwrap().to_owned();
    let mut rows_written = 0;

    for part in parts {
        let heading_at = written.rfind("\n## ").unwrap();
        written.push_str(TABLE_HEAD);
        for row in rows {
            if written[heading_at..].starts_with(&heading_of(row, page)) {
                written.push_str(row);
                rows_written += 1;
            }
        }

        let lines = part.split_inclusive('\n');
        written.extend(lines.skip_while(|line| line.starts_with('|')));
    }

    assert_eq!(rows_written, rows.len(), "each section needs one table");
    written
}

#[test]
fn settings_reference_matches_the_config_types() {
    let mut sources = rust_files(&root());
    sources.retain(|Source { path, text }| {
        !path.starts_with("loadtest/") && path.contains("/src/") && text.contains("unknown_fields")
    });
    let values = serde_json::from_str(&printed(&["--json"])).unwrap();
    let mut all = String::new();
    let fields = fields_of("Config", &sources).unwrap();
    rows("", &fields, &values, &sources, &mut all);
    let rows: Vec<_> = all.split_inclusive('\n').collect();

    let page = fs::read_to_string(root().join(PAGE)).unwrap();
    assert_golden(PAGE, &with_tables(&page, &rows));
}

/// Keys, their order and their defaults are released.
#[test]
fn default_configuration_matches_golden_file() {
    let path = "services/kvatlas/tests/architecture/configuration.yaml";
    assert_golden(path, &printed(&[]));
}
