//! Offload tiers, from an engine's bytes to the state's view.

mod clears;
mod connectors;
mod isolation;

use std::collections::BTreeSet;

use common_server::finding::FindingKind;
use indexer_state::{State, StateLimits};
use proto_model::{BlockKey, Command, ContentChainHasher, Delta, KeySpace, Rules, Trust};
use rmpv::Value;

use super::*;
use crate::decode::DecodeLimits;
use crate::findings::CountedFinding;
use crate::translate::pending::events_command;

/// Decoder, translator and state for one publisher.
struct Pipeline {
    translator: Translator,
    context: TranslateContext,
    state: State,
    sequence: u64,
}

impl Pipeline {
    fn new(address: &str, model: ModelSettings) -> Self {
        let limits = StateLimits {
            rules: Rules::NEWEST,
            parked_per_publisher: 64,
            spaces_per_publisher: 64,
            ..StateLimits::default()
        };
        Self {
            translator: translator(address, model),
            context: context(),
            state: State::new(limits),
            sequence: 0,
        }
    }

    fn plain() -> Self {
        Self::new("e", ModelSettings::new("m"))
    }

    fn send(&mut self, events: &[Value]) {
        let seconds = 1_700_000_000 + self.sequence;
        self.send_payload(&packed(&Value::Array(vec![
            seconds.into(),
            events.to_vec().into(),
        ])));
    }

    fn send_payload(&mut self, payload: &[u8]) {
        let received = read(self.sequence, payload);
        self.sequence += 1;

        let pending = self.translator.translate(received, &self.context);
        let (command, _) = events_command(self.publisher(), &mut [pending]);
        let outcome = self.state.apply(&Command::Events(command), &mut Vec::new());
        assert_eq!(outcome.applied, 1, "{outcome:?}");
    }

    fn miss_first_message(&mut self) {
        self.sequence = 1;
        let gap = Command::Gap {
            publisher: self.publisher(),
            incarnation: None,
            next: 1,
        };
        self.state.apply(&gap, &mut Vec::new());
    }

    /// Returns the earlier translator.
    fn restart_ingestor(&mut self) -> Translator {
        let model = Arc::clone(self.translator.model());
        let translator = Translator::new(Arc::new(self.publisher()), model);
        std::mem::replace(&mut self.translator, translator)
    }

    fn publisher(&self) -> Publisher {
        Publisher::clone(&self.translator.publisher)
    }

    fn keys_on(&self, wanted: Medium) -> BTreeSet<BlockKey> {
        let mut listed = BTreeSet::new();
        for delta in self.state.view() {
            if let Delta::Stored { medium, keys, .. } = delta
                && medium == wanted
            {
                listed.extend(keys);
            }
        }
        listed
    }

    /// The leading tokens that the medium holds in blocks of this size.
    fn cached(&self, medium: Medium, block_size: u32, prompt: &[u32]) -> usize {
        let space = KeySpace {
            profile: Profile::Content,
            model: "m".to_owned(),
            lora: None,
            block_size,
            extras: Extras::Published,
        };
        let listed = self.keys_on(medium);

        let mut chain = ContentChainHasher::root();
        let held = prompt
            .chunks_exact(block_size as usize)
            .take_while(|block| {
                listed.contains(&space.scope().key(chain.push(LocalHash::of(block, &[]))))
            });
        held.map(<[u32]>::len).sum()
    }

    fn trust(&self) -> Trust {
        let trust = self.state.view().find_map(|delta| match delta {
            Delta::Status(status) => Some(status.cursor.trust),
            _ => None,
        });
        trust.unwrap()
    }

    fn only_finding(&self) -> CountedFinding {
        let mut findings = self.context.findings.list();
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert_eq!(findings[0].kind, FindingKind::OddTier);
        findings.remove(0)
    }
}

fn read(sequence: u64, payload: &[u8]) -> ReceivedMessage {
    let mut reader = PayloadReader::new(PayloadDecodeSettings {
        limits: DecodeLimits::DEFAULT,
        keep_originals: Default::default(),
    });
    reader.read(sequence, None, payload)
}

fn packed(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, value).unwrap();
    bytes
}

fn event(tag: &str, medium: &str) -> Value {
    Value::Map(vec![
        ("type".into(), tag.into()),
        ("medium".into(), medium.into()),
    ])
}

fn with(event: Value, field: &str, value: impl Into<Value>) -> Value {
    let Value::Map(mut fields) = event else {
        panic!("no map");
    };
    fields.retain(|(name, _)| name.as_str() != Some(field));
    fields.insert(0, (field.into(), value.into()));
    Value::Map(fields)
}

fn removal(medium: &str, hashes: &[u64]) -> Value {
    let hashes: Value = hashes.iter().copied().collect();
    with(event("BlockRemoved", medium), "block_hashes", hashes)
}

fn store(medium: &str, hashes: &[u64], block_size: u32, tokens: &[u32]) -> Value {
    let tokens: Value = tokens.iter().copied().collect();
    let event = with(removal(medium, hashes), "type", "BlockStored");
    with(with(event, "token_ids", tokens), "block_size", block_size)
}
