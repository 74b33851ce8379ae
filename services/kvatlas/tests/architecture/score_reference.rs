//! The reference of `Score` lists what `scorer.proto` declares.

use std::collections::BTreeSet;

use crate::manual::read;

const PROTO: &str = "proto/kvatlas/v1/scorer.proto";
const PAGE: &str = "docs/reference/api/score.md";

/// The messages with a table of their own, and its first heading. Each other message is one row in
/// the table `Message`.
const TABLES: &[(&str, &str)] = &[
    ("ScoreRequest", "Request field"),
    ("ScoreResponse", "Response field"),
    ("EndpointScore", "Endpoint field"),
    ("PeerStanding", "Field of a peer's state"),
];

#[test]
fn score_reference_lists_every_field_of_every_message() {
    let proto = read(PROTO);
    let page = read(PAGE);

    let messages = declarations(&proto, "message");
    assert!(messages.len() > TABLES.len(), "{PROTO} was not understood");

    for (message, mut fields) in messages {
        // The values of nested enums are in capitals.
        fields.retain(|name| name.starts_with(char::is_lowercase));

        let listed = match TABLES.iter().find(|(name, _)| *name == message) {
            Some((_, heading)) => first_column(&page, heading),
            None => rows(&page, "Message")
                .iter()
                .filter(|cells| quoted(cells[0]).any(|name| name == message))
                .flat_map(|cells| quoted(cells[1]))
                .collect(),
        };
        assert_eq!(listed, fields, "{message} in {PAGE} and in {PROTO}");
    }
}

#[test]
fn score_reference_lists_every_trust_reason() {
    let proto = read(PROTO);
    let page = read(PAGE);

    let declared: BTreeSet<_> = declarations(&proto, "enum")
        .into_iter()
        .flat_map(|(_, values)| values)
        .filter_map(|value| Some(value.strip_prefix("TRUST_REASON_")?.to_lowercase()))
        .filter(|reason| reason != "unspecified")
        .collect();

    assert!(!declared.is_empty(), "{PROTO} was not understood");
    assert_eq!(first_column(&page, "`trust_reason`"), declared);
}

/// The name of each top-level message or enum, and all numbered names in it.
fn declarations<'a>(proto: &'a str, keyword: &str) -> Vec<(&'a str, BTreeSet<String>)> {
    let numbered_name = |line: &str| {
        let code = line.split("//").next()?;
        let (declaration, _) = code.split_once(" = ")?;
        declaration.rsplit(' ').next().map(str::to_owned)
    };

    let opening = format!("\n{keyword} ");
    let mut found = Vec::new();
    for rest in proto.split(&opening).skip(1) {
        let (name, rest) = rest.split_once(' ').unwrap();
        let body = rest.lines().take_while(|line| *line != "}");
        found.push((name, body.filter_map(numbered_name).collect()));
    }
    found
}

/// The cells of all tables whose first column has this heading.
fn rows<'a>(page: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    page.split("\n\n")
        .filter(|paragraph| paragraph.starts_with(&format!("| {heading} |")))
        .flat_map(|table| table.lines().skip(2))
        .map(|row| row.split('|').skip(1).map(str::trim).collect())
        .collect()
}

fn first_column(page: &str, heading: &str) -> BTreeSet<String> {
    let rows = rows(page, heading);
    rows.iter().flat_map(|cells| quoted(cells[0])).collect()
}

fn quoted(cell: &str) -> impl Iterator<Item = String> {
    cell.split('`').skip(1).step_by(2).map(str::to_owned)
}
