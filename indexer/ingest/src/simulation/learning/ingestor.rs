//! One engine at the ingestor: the real decoder and translator before an [`EngineEventFeed`].

use std::sync::Arc;

use common_server::metrics::Registry;
use proto_model::Publisher;

use super::index::Index;
use super::scenario::EngineSetup;
use crate::decode::DecodeLimits;
use crate::findings::Findings;
use crate::metrics::IngestMetrics;
use crate::settings::{MediumLifetimes, ModelSettings};
use crate::simulation::design::EngineDesign;
use crate::simulation::engine::Engine;
use crate::simulation::feed::{AppendDelivery, EngineEventFeed};
use crate::translate::models::Models;
use crate::translate::pending::PendingMessage;
use crate::translate::{
    HashSettingsProbe, OffloadedLimits, PayloadDecodeSettings, PayloadReader, TranslateContext,
    Translator,
};

pub(super) struct Ingestor {
    pub(super) feed: EngineEventFeed,
    translation: TranslationPipeline,
}

struct TranslationPipeline {
    reader: PayloadReader,
    translator: Translator,
    context: TranslateContext,
}

impl Ingestor {
    pub(super) fn connected(publisher: &Publisher, setup: EngineSetup) -> Self {
        let mut feed = EngineEventFeed::new(publisher.clone(), setup.kept > 0);
        feed.connect();
        Self {
            feed,
            translation: TranslationPipeline::new(publisher, setup),
        }
    }

    pub(super) fn receive(&mut self, engine: &Engine, sequence: usize) {
        self.feed.send(self.translation.read(engine, sequence));
        self.feed.receive(usize::MAX);
    }

    /// Appends and replays until nothing is left to do.
    pub(super) fn catch_up(&mut self, engine: &Engine, index: &mut Index) {
        for _ in 0..1_000 {
            self.feed.append(AppendDelivery::Acknowledged, |command| {
                index.append(command)
            });
            let read = |sequence| self.translation.read(engine, sequence);
            self.feed.replay(engine.replayable(), usize::MAX, read);
            if self.feed.is_idle() {
                return;
            }
        }
        panic!("the ingestor never comes to rest");
    }
}

impl TranslationPipeline {
    fn new(publisher: &Publisher, setup: EngineSetup) -> Self {
        let mut model = ModelSettings::new("m");
        model.reports_reuse = setup.design == EngineDesign::ReportsReuse;
        let model = Models::new(&[model]).resolve("m");

        let metrics = IngestMetrics::register(&mut Registry::default());
        let findings = Findings::new(10, metrics.findings.clone());
        let offloaded = OffloadedLimits::new(MediumLifetimes::default(), 1 << 20);
        Self {
            reader: PayloadReader::new(PayloadDecodeSettings {
                limits: DecodeLimits::DEFAULT,
                keep_originals: Default::default(),
            }),
            translator: Translator::new(Arc::new(publisher.clone()), model),
            context: TranslateContext::new(
                findings,
                metrics,
                HashSettingsProbe::default(),
                offloaded,
            ),
        }
    }

    fn read(&mut self, engine: &Engine, sequence: usize) -> PendingMessage {
        let received = self
            .reader
            .read(sequence as u64, None, &engine.payload(sequence));
        let pending = self.translator.translate(received, &self.context);
        assert_eq!(self.translator.unreadable(), 0, "message {sequence}");
        pending
    }
}
