//! Escapes control characters in names from engines and clients, so that printing or logging a name
//! cannot inject terminal commands.

use std::fmt;

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// Escapes control characters, invisible characters and bidirectional controls.
#[must_use]
pub fn escaped(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            ' '..='~' => output.push(character),
            _ => output.extend(character.escape_debug()),
        }
    }
    output
}

/// Formats the fields of the text log as usual, but [`escaped`].
pub(crate) struct EscapingLogFormatter;

impl<'writer> FormatFields<'writer> for EscapingLogFormatter {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escaped(&text))
    }
}
