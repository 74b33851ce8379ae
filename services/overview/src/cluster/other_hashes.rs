//! Tells a scorer which engines' hashes it cannot reproduce. Only ingestors can check that, because the
//! store has no tokens.

use std::collections::HashSet;

use common_server::finding::FindingKind;
use indexer_ingest::{IngestReport, IngestorMonitor};
use scorer_server::Scorer;
use tokio::time::sleep;

use super::rate_limiter::STATUS_INTERVAL;
use super::status::INGEST_FINDINGS;

/// Never returns.
pub(crate) async fn follow_other_hashes(scorer: &Scorer, own_ingestor: Option<&IngestorMonitor>) {
    loop {
        let mut publishers = reported_by_others(scorer);
        for finding in own_ingestor.iter().flat_map(|own| own.findings().list()) {
            if finding.kind == FindingKind::OtherHashes {
                publishers.insert(finding.subject);
            }
        }

        scorer.engines().set_other_hashes(&publishers);
        sleep(STATUS_INTERVAL).await;
    }
}

fn reported_by_others(scorer: &Scorer) -> HashSet<String> {
    let kind = FindingKind::OtherHashes.as_str();
    let processes = scorer.hub().processes();
    processes
        .iter()
        .filter(|process| process.departure.is_none())
        .filter_map(|process| process.status.get(INGEST_FINDINGS))
        // A search is cheaper than parsing, and few sections have such a finding.
        .filter(|section| String::from_utf8_lossy(section).contains(kind))
        .filter_map(|section| serde_json::from_slice::<IngestReport>(section).ok())
        .flat_map(|report| report.findings)
        .filter(|finding| finding.kind == kind)
        .map(|finding| finding.subject)
        .collect()
}
