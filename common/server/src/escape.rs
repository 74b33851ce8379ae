//! Escapes names from engines and clients, so that a printed or logged name cannot inject commands
//! into a terminal or a shell.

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

/// The name as one word of a command that an operator may paste into a shell.
#[must_use]
pub fn shell_word(name: &str) -> String {
    // Quoting fails only for a zero byte, and that is escaped.
    let name = escaped(name);
    shlex::try_quote(&name).unwrap_or_default().into_owned()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_word_reaches_a_command_as_one_unchanged_argument() {
        for name in [
            "q;echo a",
            "$(echo a)",
            "`echo a`",
            "it's \"q\"",
            "*",
            "[::1]:80",
            "\\",
            "",
        ] {
            let script = format!("printf '<%s>' {}", shell_word(name));
            let output = std::process::Command::new("sh")
                .args(["-c", &script])
                .output();

            assert_eq!(output.unwrap().stdout, format!("<{name}>").as_bytes());
        }

        assert_eq!(shell_word("eu/10.0.0.1:8000"), "eu/10.0.0.1:8000");
        assert!(!shell_word("a\n\0\u{1b}b").contains(char::is_control));
    }
}
