//! Rewrites a template's source before parsing: to match Jinja's lexer and the `generation`
//! extension, and to render faster.

use minijinja::machinery::{Token, tokenize};

use crate::render::environment;

/// Normalises line ends. Replaces `{% generation %}` blocks, which only mark the assistant's text
/// for training, by blocks with the same scope and no effect. Doubles a line end after `{% raw %}`,
/// because minijinja trims one there and Python does not.
pub(in crate::render) fn prepare(source: &str) -> String {
    let source = source.replace("\r\n", "\n").replace('\r', "\n");

    let mut prepared = String::with_capacity(source.len());
    let mut rest = source.as_str();
    while let Some(start) = rest.find("{%") {
        let (before, tag) = rest.split_at(start);
        prepared.push_str(before);
        match replaced_tag(tag) {
            Some((replacement, length)) => {
                prepared.push_str(&replacement);
                rest = &tag[length..];
            }
            None => {
                prepared.push_str("{%");
                rest = &tag[2..];
            }
        }
    }

    prepared.push_str(rest);
    prepared
}

/// The replacement for the tag that `tag` begins with, if any, and the old tag's length. The signs
/// for white space control are kept.
fn replaced_tag(tag: &str) -> Option<(String, usize)> {
    let end = tag.find("%}")?;
    let inner = tag.get(2..end)?;
    let (open, inner) = split_control_sign(inner);
    let close = if inner.ends_with(['-', '+']) {
        &inner[inner.len() - 1..]
    } else {
        ""
    };

    let keyword = match inner[..inner.len() - close.len()].trim() {
        "generation" => "with",
        "endgeneration" => "endwith",
        "raw" if close.is_empty() && tag[end + 2..].starts_with('\n') => {
            return Some((format!("{}\n", &tag[..end + 2]), end + 2));
        }
        _ => return None,
    };
    Some((format!("{{%{open} {keyword} {close}%}}"), end + 2))
}

fn split_control_sign(inner: &str) -> (&str, &str) {
    if inner.starts_with(['-', '+']) {
        inner.split_at(1)
    } else {
        ("", inner)
    }
}

/// Rewrites `{{ 'a' + b }}` to print each operand separately, because every `+` copies all text
/// before it. An operand that is not text still fails the rendering, as it does in Python.
pub(in crate::render) fn split_sums(source: &str) -> String {
    let mut split = String::with_capacity(source.len());
    let mut copied = 0;
    let mut sum = PlusExpression::default();

    for item in tokenize(source, false, environment::syntax()) {
        let Ok((token, span)) = item else {
            return source.to_owned();
        };
        let end = span.end_offset as usize;
        match token {
            Token::VariableStart => sum = PlusExpression::default(),
            Token::VariableEnd if sum.is_text() => {
                let last = sum.summands.len() - 1;
                for (index, summand) in sum.summands.drain(..).enumerate() {
                    split.push_str(&source[copied..summand.end]);
                    if !summand.is_literal() {
                        split.push_str("|only_text");
                    }
                    if index < last {
                        split.push_str(" }}{{ ");
                    }
                    copied = summand.next;
                }
            }
            token => sum.push(&token, end),
        }
    }

    split + &source[copied..]
}

/// The expression that is being read, as far as it is a sum.
#[derive(Default)]
struct PlusExpression {
    summands: Vec<PlusOperand>,
    open_brackets: usize,
    /// Whether there are operators that bind no tighter than `+`.
    has_others: bool,
}

#[derive(Default)]
struct PlusOperand {
    tokens: usize,
    /// How many of the tokens are string literals.
    texts: usize,
    /// The offset after the last token.
    end: usize,
    /// The offset after the following `+`.
    next: usize,
}

impl PlusOperand {
    fn is_literal(&self) -> bool {
        self.tokens == 1 && self.texts == 1
    }
}

impl PlusExpression {
    fn push(&mut self, token: &Token<'_>, end: usize) {
        match token {
            Token::BracketOpen | Token::ParenOpen | Token::BraceOpen => self.open_brackets += 1,
            Token::BracketClose | Token::ParenClose | Token::BraceClose => {
                self.open_brackets = self.open_brackets.saturating_sub(1);
            }
            _ if self.open_brackets > 0 => {}
            Token::Plus => {
                if let Some(summand) = self.summands.last_mut() {
                    summand.next = end;
                }
                return self.summands.push(PlusOperand::default());
            }
            Token::Ident("if" | "else" | "and" | "or" | "not" | "in" | "is") => {
                self.has_others = true;
            }
            Token::Ident(_) | Token::Str(_) | Token::String(_) | Token::Dot | Token::Pipe => {}
            _ => self.has_others = true,
        }

        if self.summands.is_empty() {
            self.summands.push(PlusOperand::default());
        }
        if let Some(summand) = self.summands.last_mut() {
            summand.tokens += 1;
            if matches!(token, Token::Str(_) | Token::String(_)) {
                summand.texts += 1;
            }
            summand.end = end;
            summand.next = end;
        }
    }

    /// Whether the expression is a concatenation of texts. One literal text among the operands
    /// implies that.
    fn is_text(&self) -> bool {
        self.summands.len() > 1
            && !self.has_others
            && self.summands.iter().all(|summand| summand.tokens > 0)
            && self.summands.iter().any(PlusOperand::is_literal)
    }
}

#[cfg(test)]
mod tests {
    use super::{prepare, split_sums};

    #[test]
    fn template_string_concatenations_are_split_into_separate_outputs() {
        for (source, split) in [
            (
                "{{- '<' + message['role'] + '>\\n' + text | trim -}}\n",
                "{{- '<' }}{{  message['role']|only_text }}{{  '>\\n' }}{{  text | trim|only_text -}}\n",
            ),
            (
                "{{ f(a + 'b') + 'c' }}",
                "{{ f(a + 'b')|only_text }}{{  'c' }}",
            ),
        ] {
            assert_eq!(split_sums(source), split);
        }

        for whole in [
            "{{ a + b }}",
            "{{ 'a' }}",
            "{{ 'a' + b if c else d }}",
            "{{ 'a' + b * 2 }}",
            "{{ 'a' + b ~ c }}",
            "{% set a = 'a' + b %}{{ a }}",
            "{{ 'a' + }}",
            "{% raw %}{{ 'a' + b }}{% endraw %}",
            "{{ 'a' + b",
        ] {
            assert_eq!(split_sums(whole), whole);
        }
    }

    #[test]
    fn generation_tags_become_with_blocks_and_keep_whitespace_control() {
        assert_eq!(
            prepare("a{%- generation %}x{% endgeneration -%}b{% if generation %}"),
            "a{%- with %}x{% endwith -%}b{% if generation %}"
        );
        assert_eq!(
            prepare("{%generation%}{%+ endgeneration+%}{%"),
            "{% with %}{%+ endwith +%}{%"
        );
    }

    #[test]
    fn line_ends_are_normalised() {
        assert_eq!(prepare("a\r\nb\rc\n"), "a\nb\nc\n");
        assert_eq!(
            prepare("{% raw %}\na{% raw %}b"),
            "{% raw %}\n\na{% raw %}b"
        );
    }
}
