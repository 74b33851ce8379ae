//! The table of kinds of findings: the manual lists it, and the code raises all of it.

use std::fmt::Write;

use common_server::finding::FindingKind;

use crate::manual::read;
use crate::sources::rust_files;
use crate::workspace::root;
use crate::{assert_golden, assert_none};

const PAGE: &str = "docs/reference/findings.md";
const TABLE_HEAD: &str = "| Part | Kind | Meaning |\n|---|---|---|\n";

#[test]
fn findings_reference_lists_every_kind() {
    let page = read(PAGE);
    let (introduction, _) = page.split_once(TABLE_HEAD).expect("the page's table");

    let mut written = format!("{introduction}{TABLE_HEAD}");
    for of_part in FindingKind::ALL.chunk_by(|one, next| one.part() == next.part()) {
        let part = serde_json::json!(of_part[0].part());
        let mut first_cell = format!(" `{}`", part.as_str().unwrap());
        for kind in of_part {
            let (name, meaning) = (kind.as_str(), kind.meaning());
            writeln!(written, "|{first_cell} | `{name}` | {meaning} |").unwrap();
            first_cell.clear();
        }
    }

    assert_golden(PAGE, &written);
}

#[test]
fn every_kind_of_finding_is_used_by_the_product() {
    let sources = rust_files(&root());
    let mut used = Vec::new();
    for source in sources
        .iter()
        .filter(|source| !source.path.contains("/tests"))
    {
        let product = source
            .text
            .split("#[cfg(test)]\nmod tests {")
            .next()
            .unwrap();
        for rest in product.split("FindingKind::").skip(1) {
            used.extend(rest.split(|letter: char| !letter.is_alphanumeric()).next());
        }
    }

    let variants = FindingKind::ALL.iter().map(|kind| format!("{kind:?}"));
    let unused = Vec::from_iter(variants.filter(|variant| !used.contains(&variant.as_str())));
    assert_none("kinds that nothing raises", &unused);
}
