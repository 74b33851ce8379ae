//! Recognises the pre-tokenizers whose text can be cut anywhere.

use bitcannon::regexes::{CL100K, DEEPSEEK, GPT2, KIMI_K2, O200K, QWEN35, TEKKEN};
use tokenizers::SplitDelimiterBehavior;
use tokenizers::pipeline::PreTokenizer;
use tokenizers::pre_tokenizers::SplitPattern;

/// Models vary GPT-4's pattern in the digits of one pre-token. The first rule is GPT-4's own.
const DIGIT_RULES: [&str; 4] = [r"\p{N}{1,3}", r"\p{N}{1,2}", r"\p{N}", r"\p{N}+"];

/// Whether further text changes only the last two pre-tokens. That is so with
/// the patterns of GPT-2, GPT-4 (Llama 3, Qwen), Qwen3.5, GPT-4o, Tekken, Kimi and DeepSeek.
pub(super) fn has_short_lookahead(pre_tokenizer: &PreTokenizer) -> bool {
    match patterns(pre_tokenizer).as_deref() {
        Some([only]) => is_known_pattern(only),
        Some(several) => several == DEEPSEEK,
        None => false,
    }
}

fn is_known_pattern(pattern: &str) -> bool {
    let is_variant_of_gpt_4 = DIGIT_RULES
        .iter()
        .any(|digits| pattern == CL100K.replace(DIGIT_RULES[0], digits));
    is_variant_of_gpt_4 || [GPT2, QWEN35, O200K, TEKKEN, KIMI_K2].contains(&pattern)
}

/// The regular expressions whose matches become pre-tokens, in the order of their use. `None` if
/// anything else splits the text too.
fn patterns(pre_tokenizer: &PreTokenizer) -> Option<Vec<String>> {
    match pre_tokenizer {
        PreTokenizer::None => Some(Vec::new()),
        PreTokenizer::Sequence(sequence) => {
            let steps = sequence.pre_tokenizers().iter().map(patterns);
            Some(steps.collect::<Option<Vec<_>>>()?.concat())
        }
        PreTokenizer::Split(split) if split.behavior == SplitDelimiterBehavior::Isolated => {
            let SplitPattern::Regex(regex) = &split.pattern else {
                return None;
            };
            // DeepSeek's files have raw line breaks in their pattern.
            let escaped = regex.pattern.replace("\r\n", r"\r\n");
            Some(vec![escaped])
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tokenizers::pre_tokenizers::{Sequence, Split};

    use super::*;

    fn is_short(patterns: &[&str]) -> bool {
        let splits = patterns.iter().map(|pattern| {
            let regex = SplitPattern::Regex((*pattern).into());
            let split = Split::native(regex, SplitDelimiterBehavior::Isolated, false);
            PreTokenizer::Split(split.unwrap())
        });
        let steps = splits.chain([PreTokenizer::None]).collect();
        has_short_lookahead(&PreTokenizer::Sequence(Sequence::new(steps)))
    }

    #[test]
    fn known_pre_tokenizer_patterns_have_short_lookahead() {
        let qwen = CL100K.replace("{1,3}", "");
        for pattern in [GPT2, CL100K, &qwen, QWEN35, O200K, TEKKEN, KIMI_K2] {
            assert!(is_short(&[pattern]), "{pattern}");
        }

        let with_raw_breaks = DEEPSEEK[2].replace(r"\r\n", "\r\n");
        assert!(is_short(&[DEEPSEEK[0], DEEPSEEK[1], &with_raw_breaks]));
    }

    #[test]
    fn unknown_pre_tokenizer_patterns_may_have_long_lookahead() {
        let thousands = r"\d{1,3}(?=(?:\d{3})*\b)";
        assert!(!is_short(&[thousands]));
        assert!(!is_short(&[thousands, O200K]));
        assert!(!is_short(&[]));
    }
}
