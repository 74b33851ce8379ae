//! Limits the nesting of a template's expressions, checked on its tokens before parsing. The
//! compiler recurses for every operator of a chain, and a stack overflow aborts the process. A
//! template within the limits may still need more stack than the caller has.

use std::thread;

use minijinja::machinery::{Token, tokenize};

use crate::render::{TemplateCompileError, environment};

/// The deepest nesting of brackets.
const BRACKETS: usize = 64;
/// The most tokens since the last comma, summed over all open brackets. This bounds the length of a
/// chain of operators. Real templates need about 100.
const CHAIN: usize = 400;
/// `elif` and `else` in one template; each nests in the one before it.
const BRANCHES: usize = 512;

/// Refuses sources that nest too deep to compile. Lexer errors are left to the compiler, whose
/// messages are better.
pub(in crate::render) fn check(source: &str) -> Result<(), TemplateCompileError> {
    let mut block = ExpressionDepth::default();
    let mut branches = 0;
    let mut after_block_start = false;

    for item in tokenize(source, false, environment::syntax()) {
        let Ok((token, span)) = item else {
            return Ok(());
        };

        if after_block_start && matches!(token, Token::Ident("elif" | "else")) {
            branches += 1;
        }
        after_block_start = matches!(token, Token::BlockStart);
        block.push(&token);

        let error = |reason: String| TemplateCompileError {
            line: usize::from(span.start_line),
            reason,
        };
        if block.chains.len() > BRACKETS {
            return Err(error(format!(
                "more than {BRACKETS} brackets within each other; set variables for the parts"
            )));
        }
        if block.total > CHAIN {
            return Err(error(format!(
                "an expression of more than {CHAIN} operators and operands; set variables for the parts"
            )));
        }
        if branches > BRANCHES {
            return Err(error(format!("more than {BRANCHES} elif and else")));
        }
    }
    Ok(())
}

/// The expression that is being read.
#[derive(Default)]
struct ExpressionDepth {
    /// Tokens since the last comma, outermost bracket first.
    chains: Vec<usize>,
    /// The sum of `chains` and `outside`.
    total: usize,
    /// Tokens since the last comma outside of all brackets.
    outside: usize,
}

impl ExpressionDepth {
    fn push(&mut self, token: &Token<'_>) {
        match token {
            Token::TemplateData(_)
            | Token::VariableStart
            | Token::VariableEnd
            | Token::BlockStart
            | Token::BlockEnd => *self = Self::default(),
            Token::BracketOpen | Token::ParenOpen | Token::BraceOpen => {
                self.count();
                self.chains.push(0);
            }
            Token::BracketClose | Token::ParenClose | Token::BraceClose => {
                self.total -= self.chains.pop().unwrap_or_default();
            }
            Token::Comma => {
                let chain = self.chains.last_mut().unwrap_or(&mut self.outside);
                self.total -= std::mem::take(chain);
            }
            _ => self.count(),
        }
    }

    fn count(&mut self) {
        *self.chains.last_mut().unwrap_or(&mut self.outside) += 1;
        self.total += 1;
    }
}

/// Stack bytes for compiling any template that passes [`check`].
pub(in crate::render) const COMPILE: usize = 64 << 20;
/// Stack bytes for comparing and dropping the deepest value that a request's template can build beside
/// a short chat, two levels per three units of fuel. A malicious template can still overflow the stack,
/// with the fuel of a long chat or with a namespace that contains itself.
pub(in crate::render) const RENDER: usize = 1 << 30;

/// Runs `work` with a stack of that many bytes; only those in use take memory.
pub(in crate::render) fn with_stack<T: Send>(
    bytes: usize,
    work: impl FnOnce() -> T + Send,
) -> Result<T, String> {
    thread::scope(|scope| {
        thread::Builder::new()
            .name("template".to_owned())
            .stack_size(bytes)
            .spawn_scoped(scope, work)
            .map_err(|error| format!("no thread for it: {error}"))?
            .join()
            .map_err(|_| "it panicked".to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn deeply_nested_templates_are_refused_before_compilation() {
        let many = 100_000;

        for (source, named) in [
            (format!("{{{{ {}1 }}}}", "-".repeat(many)), "operators"),
            (format!("{{{{ {}1 }}}}", "not ".repeat(many)), "operators"),
            (format!("{{{{ a{} }}}}", ".a".repeat(many)), "operators"),
            (format!("{{{{ a{} }}}}", "~a".repeat(many)), "operators"),
            (format!("{{{{ a{} }}}}", "|e".repeat(many)), "operators"),
            (format!("{{{{ a{} }}}}", "[0]".repeat(many)), "operators"),
            (format!("{{{{ a{} }}}}", "()".repeat(many)), "operators"),
            (format!("{{{{ {}", "[".repeat(many)), "brackets"),
            (format!("{{{{ {}", "f(1,".repeat(many)), "brackets"),
            (
                format!("{{% if a %}}{}{{% endif %}}", "{% elif a %}".repeat(many)),
                "elif",
            ),
        ] {
            let error = check(&source).unwrap_err();
            assert!(error.reason.contains(named), "{error}");
            assert_eq!(error.line, 1);
        }
    }

    #[test]
    fn long_but_shallow_templates_are_accepted() {
        let list = format!("{{{{ [{}] }}}}", "a ~ b,".repeat(10_000));
        let blocks = "{{ a ~ (b + c)[0].d | trim }}text{% set e = f %}".repeat(10_000);
        for source in [list, blocks, "{% if".to_owned(), "{{ 'a".to_owned()] {
            assert!(check(&source).is_ok());
        }
    }
}
