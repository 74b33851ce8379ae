use std::path::Path;
use std::sync::LazyLock;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use crate::model::pieces::WHOLE_BYTES_MAX;
use crate::{Budget, Model, ModelFiles, ServingSettings, TokenizeOptions, with_causes};
use proto_model::CacheSalt;

const OPTIONS: TokenizeOptions = TokenizeOptions {
    add_special_tokens: true,
    truncate: None,
    truncate_right: false,
};

fn split(pattern: &str) -> Value {
    json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false})
}

/// The recorded tokenizer with parts of others.
fn model(change: impl FnOnce(&mut Value)) -> Model {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/vllm/model");
    let mut files = ModelFiles::read(&directory).unwrap();
    let mut tokenizer: Value = serde_json::from_slice(&files.tokenizer).unwrap();
    change(&mut tokenizer);
    files.tokenizer = tokenizer.to_string().into_bytes();
    Model::from_files("m", files, ServingSettings::default()).unwrap()
}

fn with_splits(tokenizer: &mut Value, patterns: &[&str]) {
    let mut parts: Vec<Value> = patterns.iter().map(|pattern| split(pattern)).collect();
    parts.push(json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false}));
    tokenizer["pre_tokenizer"] = json!({"type": "Sequence", "pretokenizers": parts});
}

/// As recorded (Qwen); then with what gpt-oss, DeepSeek V3, Qwen3.5, GPT-2 with a prefix space,
/// Gemma 3 and Mistral 7B have.
static MODELS: LazyLock<[Model; 7]> = LazyLock::new(|| {
    [
        model(|_| {}),
        model(|tokenizer| {
            tokenizer["normalizer"] = Value::Null;
            with_splits(
                tokenizer,
                &[
                    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
                ],
            );
        }),
        model(|tokenizer| {
            tokenizer["normalizer"] = json!({"type": "Sequence", "normalizers": []});
            tokenizer["added_tokens"][1]["normalized"] = true.into();
            let words = "[!\"#$%&'()*+,\\-./:;<=>?@\\[\\\\\\]^_`{|}~][A-Za-z]+|[^\r\n\\p{L}\\p{P}\\p{S}]?[\\p{L}\\p{M}]+| ?[\\p{P}\\p{S}]+[\r\n]*|\\s*[\r\n]+|\\s+(?!\\S)|\\s+";
            with_splits(tokenizer, &[r"\p{N}{1,3}", "[一-龥぀-ゟ゠-ヿ]+", words]);
        }),
        model(|tokenizer| with_splits(tokenizer, &[bitcannon::regexes::QWEN35])),
        model(|tokenizer| {
            tokenizer["pre_tokenizer"] = json!({"type": "ByteLevel", "add_prefix_space": true, "trim_offsets": true, "use_regex": true});
        }),
        model(|tokenizer| {
            tokenizer["normalizer"] =
                json!({"type": "Replace", "pattern": {"String": " "}, "content": "▁"});
            tokenizer["pre_tokenizer"] = json!({"type": "Split", "pattern": {"String": " "}, "behavior": "MergedWithPrevious", "invert": false});
        }),
        model(|tokenizer| {
            tokenizer["normalizer"] = Value::Null;
            tokenizer["pre_tokenizer"] = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": "first", "split": false});
        }),
    ]
});

fn texts() -> impl Strategy<Value = String> {
    let part = prop_oneof![
        4 => "[a-zA-Z]{1,9}[ ,.]{1,2}",
        2 => prop::sample::select(vec!["<|im_start|>", "<|im_end|>\n", "<|im_", "end|>"]).prop_map(str::to_owned),
        1 => "[0-9]{1,7}",
        1 => "[ \n\r\t]{1,9}",
        1 => prop::sample::select(vec!["的缓存，", "ですカ", "👩‍👩‍👧", "e\u{301}", "\u{301}", "don't", "I'LL", "각", "각", "▁", "½"]).prop_map(str::to_owned),
        1 => "\\PC{1,5}",
    ];
    prop::collection::vec(part, 1..700).prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        rng_seed: RngSeed::Fixed(14),
        ..ProptestConfig::default()
    })]

    /// Whatever is asked for, and whatever was read before, the ids are those of the
    /// whole text.
    #[test]
    fn incremental_and_cached_tokenization_match_whole_text_tokenization(
        (text, more) in (texts(), texts()),
        steps in prop::collection::vec(1_usize..900, 0..6),
        salt in prop::option::of(0..2_u8),
    ) {
        let salt = salt.map(|salt: u8| CacheSalt::new(salt.to_string()));

        for model in &*MODELS {
            for text in [text.clone(), text.clone() + &more, text.clone()] {
                let whole = model.tokenizer.encode(&text).unwrap();
                let mut prompt = model.begin(text, OPTIONS, salt.as_ref()).unwrap();

                for step in &steps {
                    let tokens = prompt.ids().len() + step;
                    model.read(&mut prompt, tokens, &Budget::Unlimited).unwrap();
                    prop_assert!(prompt.is_complete() || prompt.ids().len() >= tokens);
                    prop_assert!(whole.starts_with(prompt.ids()));
                    prop_assert!(prompt.tokens() >= prompt.ids().len());
                }

                model.read(&mut prompt, usize::MAX, &Budget::Unlimited).unwrap();
                prop_assert_eq!(prompt.into_ids(), whole);
            }
        }
    }
}

#[test]
fn partial_tokenization_never_splits_a_blank_line_or_contraction() {
    for (model, whole) in [(0, "\n    \n"), (1, "\n \n"), (1, " we'll"), (2, "\n\t\n")] {
        let tokenizer = &MODELS[model].tokenizer;
        let text = format!("So{whole}");
        for bytes in 1..text.len() {
            let cut =
                tokenizer.encode_start(&text, bytes, false, &Budget::Unlimited, &mut Vec::new());
            assert!(
                [2, text.len()].contains(&cut.unwrap().offset),
                "{text:?}, {bytes}"
            );
        }
    }
}

#[test]
fn long_text_is_tokenized_only_as_far_as_requested() {
    // Tokens of few bytes, and of many.
    let texts = [
        "The cache holds what was read. ",
        "information community government ",
    ];

    for (model, text) in MODELS[..4]
        .iter()
        .flat_map(|model| texts.map(|text| (model, text)))
    {
        let text = text.repeat(4000);
        let mut prompt = model.begin(text, OPTIONS, None).unwrap();

        model.read(&mut prompt, 1000, &Budget::Unlimited).unwrap();
        let (read, guess) = (prompt.ids().len(), prompt.tokens());
        assert!((1000..4000).contains(&read), "{read}");

        model
            .read(&mut prompt, usize::MAX, &Budget::Unlimited)
            .unwrap();
        let all = prompt.ids().len();
        assert!(guess.abs_diff(all) * 20 < all, "{guess} for {all}");
    }
}

#[test]
fn token_cache_is_separated_by_cache_salt() {
    let model = model(|_| {});
    let text = "The cache holds what was read.<|im_end|>".repeat(100);
    let salts = [None, Some(CacheSalt::new("a".to_owned()))];

    for salt in &salts {
        for known in [false, true] {
            let mut prompt = model.begin(text.clone(), OPTIONS, salt.as_ref()).unwrap();
            model.read(&mut prompt, 0, &Budget::Unlimited).unwrap();
            assert_eq!(prompt.is_complete(), known);
            model
                .read(&mut prompt, usize::MAX, &Budget::Unlimited)
                .unwrap();
        }
    }
}

/// Groups digits from the right, as Command A's pattern does.
fn with_thousands() -> Model {
    let thousands = r"\d{1,3}(?=(?:\d{3})*\b)";
    model(|tokenizer| with_splits(tokenizer, &[thousands, bitcannon::regexes::O200K]))
}

/// As Llama 2's does, begins each text with a space, and splits it nowhere.
fn with_prefix() -> Model {
    model(|tokenizer| {
        tokenizer["normalizer"] = json!({"type": "Prepend", "prepend": " "});
        with_splits(tokenizer, &[]);
    })
}

/// As Phi-4's do, its added tokens absorb the white space before them.
fn with_stripping_tokens() -> Model {
    model(|tokenizer| {
        for token in tokenizer["added_tokens"].as_array_mut().unwrap() {
            token["lstrip"] = true.into();
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3,
        rng_seed: RngSeed::Fixed(15),
        ..ProptestConfig::default()
    })]

    #[test]
    fn text_in_pieces_has_the_ids_of_the_whole_text(
        mixed in texts(),
        word in "[a-z]{1,5}",
        start in "[a-z ]{0,9}",
    ) {
        let further = [with_thousands(), with_prefix(), with_stripping_tokens()];
        let long = |part: &str| start.clone() + &part.repeat(WHOLE_BYTES_MAX / part.len() + 50);
        let spaces_across_the_cut = "a ".repeat(15_000) + &" ".repeat(5_000) + "<|im_end|>";
        let texts = [&mixed, "ab 1234567 ", &word, " ", "的缓存", r#"{"a":[1]}"#].map(long);

        for (index, model) in MODELS.iter().chain(&further).enumerate() {
            for text in texts.iter().chain([&spaces_across_the_cut]) {
                let in_pieces = model.tokenize(text.clone(), OPTIONS, None).unwrap();
                let whole = model.tokenizer.encode(text).unwrap();
                prop_assert!(in_pieces == whole, "model {index}: {text:.40}");
            }
        }
    }
}

#[test]
fn long_number_is_refused_only_by_a_pattern_that_looks_ahead() {
    let thousands = with_thousands();
    let tokenize = |model: &Model, digits| model.tokenize("7".repeat(digits), OPTIONS, None);

    assert!(tokenize(&MODELS[0], 20_000).is_ok());
    assert!(tokenize(&thousands, 1000).is_ok());
    let refusal = with_causes(&tokenize(&thousands, 20_000).unwrap_err());
    assert!(refusal.contains("more than 1000 digits"), "{refusal}");
}
