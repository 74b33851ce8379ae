//! Starts the fetches of snapshots, and passes their results to the sequencers.

use std::error::Error;
use std::sync::Arc;

use common_server::finding::FindingKind;
use proto_model::Publisher;
use tokio::time::Instant;

use super::COMMAND_BYTES;
use super::tracked::TrackedPublisher;
use crate::address::TcpAddress;
use crate::findings::FindingText;
use crate::order::Snapshot;
use crate::replay::{FetchedSnapshot, Replayer, SnapshotError};
use crate::translate::TranslateContext;

impl TrackedPublisher {
    /// An engine's snapshot socket holds for one connection only.
    pub(super) fn set_snapshot_socket(&mut self, address: Option<TcpAddress>) {
        if let Some(task) = self.snapshot_task.take() {
            task.abort();
        }
        self.sequencer.offer_snapshots(address.is_some());
        self.snapshot = address;
    }

    /// Must follow every change of the sequencer.
    pub(super) fn start_snapshot_task(&mut self, publisher: &Arc<Publisher>, replayer: &Replayer) {
        if !self.sequencer.is_loading_snapshot() {
            self.snapshot_memory = Vec::new();
        }

        if let Some(address) = &self.snapshot
            && let Some(run) = self.sequencer.take_snapshot(Instant::now())
            && let Some(task) = replayer.start_snapshot(publisher, address, run)
            && let Some(before) = self.snapshot_task.replace(task)
        {
            before.abort();
        }
    }

    pub(super) fn snapshot_fetched(
        &mut self,
        publisher: &Publisher,
        run: u64,
        fetched: Result<FetchedSnapshot, SnapshotError>,
        context: &TranslateContext,
    ) {
        if !self.sequencer.awaits_snapshot(run) {
            return;
        }
        let fetched = match fetched.and_then(|fetched| self.check_run(fetched)) {
            Ok(fetched) => fetched,
            Err(error) => {
                self.report_failed_snapshot(publisher, &error, context);
                return self.sequencer.snapshot_fetched(None);
            }
        };
        let subject = publisher.to_string();
        context.findings.clear(FindingKind::NoSnapshot, &subject);

        let model = Arc::clone(&self.translator.model().name);
        let Some(sequence) = fetched.header.sequence else {
            self.sequencer.snapshot_fetched(None);
            return self.sequencer.confirm_empty(&model, self.is_pooled);
        };

        let timestamp = fetched.chunks.first().map(|first| first.timestamp);
        let chunks = fetched.chunks.into_iter();
        let chunks = chunks.map(|chunk| self.translator.translate(chunk, context));
        self.sequencer.snapshot_fetched(Some(Snapshot {
            sequence,
            stream: fetched.header.stream,
            timestamp: timestamp.unwrap_or_default(),
            model,
            chunks: chunks.collect(),
            part_bytes: COMMAND_BYTES,
        }));
        if !self.sequencer.is_loading_snapshot() {
            return;
        }

        self.snapshot_memory = fetched.memory;
        if let Some(task) = self.replay_task.take() {
            task.abort();
        }
        // The load begins with a renewal, so that readers do not take its first parts for the whole cache.
        self.is_leased = false;
        self.is_joining = true;
    }

    fn check_run(&self, fetched: FetchedSnapshot) -> Result<FetchedSnapshot, SnapshotError> {
        let header = &fetched.header;
        let topic = self.topic.as_deref();
        let has_own_topic = topic.is_none_or(|topic| header.topic.starts_with(topic.as_bytes()));

        if has_own_topic && self.sequencer.is_own_stream(header.stream) {
            Ok(fetched)
        } else {
            Err(SnapshotError::OtherRun)
        }
    }

    fn report_failed_snapshot(
        &self,
        publisher: &Publisher,
        error: &SnapshotError,
        context: &TranslateContext,
    ) {
        context.metrics.snapshots.add("failed", 1);

        let address = self.snapshot.as_ref().map(ToString::to_string);
        let cause = error.source().map(|cause| format!(": {cause}"));
        let describe = || FindingText {
            seen: format!(
                "no snapshot from {}: {error}{}",
                address.unwrap_or_default(),
                cause.unwrap_or_default()
            ),
            expected: "a snapshot of the engine's cache, which makes the index exact".to_owned(),
            fix: error.fix().to_owned(),
        };
        let findings = &context.findings;
        findings.add(FindingKind::NoSnapshot, &publisher.to_string(), describe);
    }
}
