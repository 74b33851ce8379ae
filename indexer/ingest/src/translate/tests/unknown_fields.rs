//! Unknown fields, from an engine's bytes to the log.

use std::fmt::Debug;

use rmpv::Value;
use tracing::field::Field;
use tracing::{Event, Metadata, Subscriber, span};

use super::*;
use crate::decode::DecodeLimits;

/// Collects the value of `field` in each log line.
#[derive(Clone, Default)]
struct LoggedFields(Arc<Mutex<Vec<String>>>);

impl Subscriber for LoggedFields {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "field" {
                self.0.lock().push(format!("{value:?}"));
            }
        });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// Sends one message for each list of fields, each from another engine.
fn logged_fields(messages: &[Vec<String>]) -> Vec<String> {
    let log = LoggedFields::default();
    let _logging = tracing::subscriber::set_default(log.clone());
    let context = context();
    let mut reader = PayloadReader::new(PayloadDecodeSettings {
        limits: DecodeLimits::DEFAULT,
        keep_originals: Arc::default(),
    });

    for (number, names) in messages.iter().enumerate() {
        let mut event = vec![("type".into(), "AllBlocksCleared".into())];
        event.extend(names.iter().map(|name| (name.as_str().into(), Value::Nil)));
        let batch = Value::Array(vec![1.0.into(), Value::Array(vec![Value::Map(event)])]);
        let mut payload = Vec::new();
        rmpv::encode::write_value(&mut payload, &batch).unwrap();

        let mut translator = translator(&format!("e{number}"), ModelSettings::new("m"));
        translator.translate(reader.read(0, None, &payload), &context);
    }
    std::mem::take(&mut log.0.lock())
}

#[test]
fn unknown_field_is_logged_once_and_escaped() {
    let names = ["cache_namespace", "session_id", "a\n\u{1b}b"].map(str::to_owned);

    let logged = logged_fields(&[names.to_vec(), names.to_vec()]);

    assert_eq!(logged, [r#""cache_namespace""#, r#""a\n\u{1b}b""#]);
}

#[test]
fn unknown_fields_in_the_log_are_limited_in_number_and_length() {
    let names = |message| {
        Vec::from_iter((0..100).map(|field| format!("{:x<999}", format!("{message}.{field}"))))
    };

    assert_eq!(logged_fields(&[names(0)]).len(), 8);

    let logged = logged_fields(&Vec::from_iter((0..20).map(names)));
    assert_eq!(logged.len(), 64);
    assert_eq!(logged[0].trim_matches('"').len(), 64);
}
