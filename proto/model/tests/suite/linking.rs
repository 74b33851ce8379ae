//! Parents are found in a prompt by the hashes that Python computes with the engines' rules.

use proto_model::engine::{EngineHasher, HashAlgorithm, HashRules};
use proto_model::linking::{HashScheme, PromptToLink};
use proto_model::{
    Ancestry, BlockKey, CacheSalt, EngineHash, Extras, KeySpace, Lora, Profile, Publisher, Rank,
};

/// Two blocks and one more token. All hashes below are those of the second block.
const TOKENS: [u32; 9] = [1, 2, 3, 4, 5, 6, 7, 8, 9];

const VLLM: u64 = 0xd41b_c1f7_6b95_6dde;
const VLLM_WITH_SEED_1234: u64 = 0x7ea1_f2a6_dd8a_c690;

fn space() -> KeySpace {
    KeySpace {
        profile: Profile::Content,
        model: "m".to_owned(),
        lora: None,
        block_size: 4,
        extras: Extras::Published,
    }
}

fn plain(space: &KeySpace) -> PromptToLink<'_> {
    PromptToLink {
        space,
        tokens: &TOKENS,
        salt: None,
        items: &[],
        adapters: &[],
        configured: None,
    }
}

fn ask(prompt: PromptToLink<'_>, parent: u64, key: Option<BlockKey>) -> Option<Ancestry> {
    let publisher = Publisher {
        endpoint: "10.0.0.1".parse().unwrap(),
        rank: Rank(0),
    };
    let schemes = HashScheme::all(4, prompt.configured);
    let with_hashes = schemes.iter().flat_map(|scheme| prompt.chains(scheme));

    with_hashes.chain([prompt.keys_only()]).find_map(|chain| {
        let depth = chain.depth_of(EngineHash(parent), key)?;
        Some(chain.ancestry(publisher.clone(), prompt.space.scope(), depth))
    })
}

#[track_caller]
fn assert_linked(prompt: PromptToLink<'_>, parent: u64) {
    let answer = ask(prompt, parent, None).expect("an answer");
    assert_eq!(answer.keys, prompt.keys_only().keys);
    assert_eq!(answer.hashes[1..], [EngineHash(parent)]);
}

#[test]
fn linking_recognizes_vllm_and_sglang_hashes_without_settings() {
    let space = space();
    let vllm_with_half_blocks = 0x5143_0197_001e_f320;
    let sglang = 0x4ebf_a8a1_f3c3_4151;
    for parent in [VLLM, vllm_with_half_blocks, sglang] {
        assert_linked(plain(&space), parent);
    }

    let with_eagle = KeySpace {
        extras: Extras::Lookahead(1),
        ..space
    };
    assert_linked(plain(&with_eagle), 0xc35a_d698_9179_36a4);
}

#[test]
fn salts_and_adapters_are_recognized_in_every_form() {
    let base = space();
    let salt = CacheSalt::new("s".to_owned());
    let salted = PromptToLink {
        salt: Some(&salt),
        ..plain(&base)
    };
    assert_linked(salted, 0x59e0_c51c_b38e_418d);
    assert_eq!(ask(salted, VLLM, None), None);

    let tuned = KeySpace {
        lora: Some("a".to_owned()),
        ..space()
    };
    let adapters = ["/other", "/a"].map(|path| Lora {
        path: Some(path.to_owned()),
        ..Lora::named("a")
    });
    let prompt = PromptToLink {
        space: &tuned,
        adapters: &adapters,
        ..salted
    };

    let vllm_0_30 = 0x814e_9710_8fd5_7ad7;
    let vllm = 0xbd5b_9f98_1dbe_479a;
    let sglang = 0xb17b_f656_b177_247b;
    let sglang_for_dynamo = 0x600e_f884_7a1a_f3d3;
    for parent in [vllm_0_30, vllm, sglang, sglang_for_dynamo] {
        assert_linked(prompt, parent);
    }
    assert_eq!(
        ask(
            PromptToLink {
                adapters: &[],
                ..prompt
            },
            vllm,
            None
        ),
        None
    );
}

#[test]
fn unknown_seed_confirms_keys_but_links_only_once_configured() {
    let space = space();
    let prompt = plain(&space);
    assert_eq!(ask(prompt, VLLM_WITH_SEED_1234, None), None);

    let keys = prompt.keys_only().keys;
    let answer = ask(prompt, VLLM_WITH_SEED_1234, Some(keys[1])).unwrap();
    assert_eq!((answer.keys, answer.hashes), (keys, Vec::new()));

    let rules = HashRules::new(HashAlgorithm::Sha256, Some("1234".to_owned()), None);
    let hasher = EngineHasher::new(rules).unwrap();
    assert_linked(
        PromptToLink {
            configured: Some(&hasher),
            ..prompt
        },
        VLLM_WITH_SEED_1234,
    );
}

#[test]
fn linking_in_the_engine_profile_derives_keys_from_engine_hashes() {
    let space = KeySpace {
        profile: Profile::Engine,
        ..space()
    };
    let answer = ask(plain(&space), VLLM, None).unwrap();
    assert_eq!(answer.keys[1], space.scope().engine_key(EngineHash(VLLM)));
}
