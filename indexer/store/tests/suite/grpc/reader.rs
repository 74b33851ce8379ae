//! The conformance suite's reader, with the limits of these tests.

use indexer_store::IndexWatch;
use indexer_store::conformance::{Reader, ReaderSettings};

pub(crate) fn reader_of(store: &impl IndexWatch) -> Reader {
    let settings = ReaderSettings {
        watches_max: 100,
        resumes_with_fingerprint: false,
        ..ReaderSettings::default()
    };
    Reader::with_settings(store, settings)
}
