//! Answers about other clusters: their matches, their states, and clusters that differ.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use common_server::config::ValidationErrors;
use common_server::finding;
use proto_api::v1::{KeySample, PeerEngines, PeerState, SampleKeysRequest, ScoreResponse};
use proto_api::{Input, KeyForm, KeyList, ScoreQuery};
use proto_model::{GroupNeeds, LocalHash, Medium};
use scorer_server::{
    ModelSettings, ModelsSettings, SampleFailure, SampleSource, ScorerSettings, follow_peer,
    index_listing,
};
use serde_json::json;
use tokio::time::sleep;

use crate::common::groups::{group, publish_groups};
use crate::common::{World, publisher, space, stored, tokens};

fn prompt() -> Vec<u32> {
    tokens(1, 8_192)
}

async fn cluster_with_prompt(model: &str, block_size: u32) -> World {
    let world = World::new().await;
    let space = space(model, None, block_size);
    let blocks = stored(&space, &prompt(), Medium::Gpu);
    world
        .publish(&publisher("10.0.0.1", 0), &space, vec![blocks])
        .await;
    world
}

/// The sample of a cluster that holds the prompt.
async fn sample_of(model: &str, block_size: u32) -> KeySample {
    whole_sample(&cluster_with_prompt(model, block_size).await).await
}

async fn whole_sample(world: &World) -> KeySample {
    let request = SampleKeysRequest {
        after: 0,
        dense: true,
    };
    let read = || world.scorer.sample_keys(request).unwrap();
    let complete = async {
        while read().incomplete {
            sleep(Duration::from_millis(5)).await;
        }
    };

    tokio::select! {
        () = world.scorer.collect_key_samples() => {}
        () = complete => {}
    }
    read()
}

/// Peers that hold the prompt, each named after its model and its block size.
async fn add_peers(world: &World, peers: &[(&str, u32)]) {
    let samples = world.scorer.scoring().peers();
    samples.set(
        peers
            .iter()
            .map(|(model, size)| (format!("{model}-{size}"), String::new())),
    );
    for (copy, (model, size)) in samples.all().iter().zip(peers) {
        copy.apply(&sample_of(model, *size).await);
    }
}

fn holders(answer: &ScoreResponse) -> String {
    let mut names: Vec<_> = answer
        .peers
        .iter()
        .map(|scored| scored.cluster.as_str())
        .collect();
    names.sort_unstable();
    names.join(" ")
}

#[tokio::test]
async fn peer_with_an_equal_hybrid_cache_matches_no_more_than_home() {
    let home = World::new().await;
    let no_state = [(group(1, GroupNeeds::State), &[][..])];
    publish_groups(&home, &publisher("10.0.0.1", 0), &prompt(), &no_state).await;
    add_peers(&home, &[("m", 4)]).await;

    let question = [prompt(), tokens(2, 4_000)].concat();
    let answer = home.score_tokens("m", question).await;

    assert_eq!(answer.endpoints[0].matched_tokens, 8_192);
    let at_peer = answer.peers[0].reusable_tokens;
    assert!((4_096..=8_192).contains(&at_peer), "{at_peer}");
    assert_eq!(answer.peers[0].weighted_tokens, Some(at_peer));
}

/// Gives each answer after its seconds, and then no more.
struct ScriptedSource(VecDeque<(u64, Result<KeySample, SampleFailure>)>);

impl SampleSource for ScriptedSource {
    fn location(&self) -> String {
        String::new()
    }

    async fn read_after(&mut self, _: u64, timeout: Duration) -> Result<KeySample, SampleFailure> {
        let Some((seconds, answer)) = self.0.pop_front() else {
            return std::future::pending().await;
        };
        let delay = sleep(Duration::from_secs(seconds));
        match tokio::time::timeout(timeout, delay).await {
            Ok(()) => answer,
            Err(_) => Err(SampleFailure::new("no answer", "")),
        }
    }
}

fn follow(world: &World, name: &str, source: ScriptedSource) {
    let samples = world.scorer.scoring().peers();
    samples.set([(name.to_owned(), String::new())]);
    let copy = Arc::clone(&samples.all()[0]);
    tokio::spawn(async move { follow_peer(source, &copy).await });
}

#[tokio::test(start_paused = true)]
async fn silent_peer_is_reported_as_lost_until_it_responds() {
    let world = cluster_with_prompt("m", 16).await;
    let sample = sample_of("m", 16).await;
    // The second read times out after 30 s, and the third gets more time.
    let answers = [
        (2, Ok(sample.clone())),
        (50, Ok(sample.clone())),
        (50, Ok(sample)),
    ];
    follow(&world, "silent", ScriptedSource(answers.into()));

    for (seconds, state, expected_holders) in [
        (1, PeerState::Starting, ""),
        (11, PeerState::Live, "silent"),
        (2, PeerState::Lost, "silent"),
        (50, PeerState::Lost, ""),
        (20, PeerState::Live, "silent"),
    ] {
        sleep(Duration::from_secs(seconds)).await;
        let answer = world.score_tokens("m", prompt()).await;

        let is_lost = state == PeerState::Lost;
        let has_finding = finding::current()
            .iter()
            .any(|found| found.subject == "keys of peer silent");
        assert_eq!(answer.peer_states[0].state(), state, "{seconds}");
        assert_eq!(holders(&answer), expected_holders, "{seconds}");
        assert_eq!(has_finding, is_lost, "{seconds}");
        assert_eq!(answer.warnings.concat().contains(": silent;"), is_lost);
        assert!(
            answer
                .peers
                .iter()
                .all(|scored| (scored.unheard_ms > 0) == is_lost)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn peer_prefix_match_survives_a_scorer_failover_while_the_key_sample_is_incomplete() {
    let world = World::new().await;
    let first_keys = KeySample {
        whole: true,
        incomplete: true,
        ..KeySample::default()
    };
    let answers = [
        (0, Ok(sample_of("m", 16).await)),
        (0, Err(SampleFailure::new("refused", ""))),
        (0, Ok(first_keys)),
    ];

    follow(&world, "restarted", ScriptedSource(answers.into()));
    sleep(Duration::from_secs(5)).await;

    assert_eq!(
        holders(&world.score_tokens("m", prompt()).await),
        "restarted"
    );
}

#[tokio::test(start_paused = true)]
async fn peers_match_with_any_block_size_and_alias_and_say_who_has_the_model() {
    let models = vec![ModelSettings {
        name: "m".to_owned(),
        aliases: vec!["alias".to_owned()],
        ..ModelSettings::default()
    }];
    let world = World::with(ModelsSettings { models }, ScorerSettings::default()).await;
    add_peers(
        &world,
        &[
            ("m", 2),
            ("m", 4),
            ("m", 8),
            ("m", 16),
            ("alias", 16),
            ("other", 16),
        ],
    )
    .await;

    let answer = world.score_tokens("m", prompt()).await;
    let only_at_peer = world.score_tokens("other", prompt()).await;

    let have_model: Vec<_> = answer
        .peer_states
        .iter()
        .map(|peer| peer.has_model)
        .collect();
    assert_eq!(holders(&answer), "alias-16 m-16 m-2 m-4 m-8");
    assert_eq!(have_model, [true, true, true, true, true, false]);
    assert_eq!(holders(&only_at_peer), "other-16");
    assert!(!only_at_peer.warnings.concat().contains("no endpoint"));
}

#[tokio::test(start_paused = true)]
async fn peers_match_block_hashes_of_their_own_size_whatever_the_other_clusters_use() {
    let world = cluster_with_prompt("m", 32).await;
    add_peers(&world, &[("m", 8), ("m", 16)]).await;

    for block_size in [None, Some(16)] {
        let values = prompt()
            .chunks(16)
            .map(|block| LocalHash::of(block, &[]).0)
            .collect();
        let keys = KeyList {
            values,
            form: KeyForm::Local,
            block_size,
            prompt_tokens: None,
        };
        let answer = world
            .score(ScoreQuery::new("m", Input::Keys(keys)))
            .await
            .unwrap();

        let warnings = answer.warnings.concat();
        assert_eq!(holders(&answer), "m-16");
        assert_eq!(
            warnings.contains("8 tokens are left out"),
            block_size.is_some()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn peer_is_named_for_95_percent_of_chats_with_1000_own_tokens_and_for_no_unknown_chat() {
    const SYSTEM_TOKENS: u32 = 512;
    let chat = |number: u32, own| [tokens(1, SYSTEM_TOKENS), tokens(2 + number, own)].concat();

    for block_size in [16, 64] {
        let far = World::new().await;
        let space = space("m", None, block_size);
        let blocks = (0..100).map(|number| stored(&space, &chat(number, 1_000), Medium::Gpu));
        far.publish(&publisher("10.0.0.1", 0), &space, blocks.collect())
            .await;
        let near = cluster_with_prompt("m", block_size).await;
        set_peers(&near, &[whole_sample(&far).await]);

        let mut named = Vec::new();
        for number in 0..120 {
            let answer = near.score_tokens("m", chat(number, 1_050)).await;
            if answer
                .peers
                .iter()
                .any(|scored| scored.reusable_tokens > SYSTEM_TOKENS)
            {
                named.push(number);
            }
        }

        assert!(named.len() >= 95, "{block_size}: {}", named.len());
        assert!(named.iter().all(|number| *number < 100));
    }
}

/// The peers are called `p0`, `p1` and so on.
fn set_peers(world: &World, samples: &[KeySample]) {
    let peers = world.scorer.scoring().peers();
    peers.set((0..samples.len()).map(|number| (format!("p{number}"), String::new())));
    for (copy, sample) in peers.all().iter().zip(samples) {
        copy.apply(sample);
    }
}

#[tokio::test(start_paused = true)]
async fn peer_has_a_warning_from_a_tenth_of_its_engines_on_and_a_finding_if_none_is_heard() {
    let cases = [
        (1, 0, ""),
        (0, 2, "ailing (2 of 20 engines still being learned)"),
        (1, 1, "1 of 20 engines not heard and 1 still being learned"),
        (20, 0, "ailing (20 of 20 engines not heard)"),
        (0, 0, ""),
    ];
    let world = World::new().await;
    let sample = sample_of("m", 16).await;
    let answers = cases.map(|(unheard, learning, _)| {
        let engines = Some(PeerEngines {
            total: 20,
            unheard,
            learning,
        });
        (
            1,
            Ok(KeySample {
                engines,
                ..sample.clone()
            }),
        )
    });
    follow(&world, "ailing", ScriptedSource(answers.into()));

    for (unheard, _, expected) in cases {
        sleep(Duration::from_secs(2)).await;
        let answer = world.score_tokens("m", prompt()).await;

        let warnings = answer.warnings.concat();
        assert!(warnings.contains(expected), "{warnings}");
        assert_eq!(warnings.contains("ailing"), !expected.is_empty());

        let is_unheard = answer.peer_states[0].state() == PeerState::Unheard;
        let has_finding = finding::current()
            .iter()
            .any(|found| found.subject == "engines of peer ailing");
        assert_eq!([is_unheard, has_finding], [unheard == 20; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn peer_counts_as_the_best_match_only_without_a_tie() {
    let world = World::new().await;
    let sample = sample_of("m", 16).await;

    for other in [KeySample::default(), sample.clone()] {
        set_peers(&world, &[sample.clone(), other]);
        world.score_tokens("m", prompt()).await;
    }

    let (_, stats) = index_listing(world.scorer.engines()).unwrap();
    let counts: Vec<_> = stats.peers.iter().map(|peer| peer.best_matches).collect();
    assert_eq!(counts, [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn peer_is_read_again_at_once_after_one_whole_sample_and_later_after_two() {
    // The first sample takes the link's budget for 4 s.
    let whole = |keys| KeySample {
        whole: true,
        stored: (0..keys).collect(),
        ..KeySample::default()
    };
    let world = World::new().await;
    let answers = [500_000, 2, 3].map(|keys| (0, Ok(whole(keys))));
    follow(&world, "large", ScriptedSource(answers.into()));
    let copy = Arc::clone(&world.scorer.scoring().peers().all()[0]);

    for expected_keys in [2, 2, 3] {
        sleep(Duration::from_secs(2)).await;
        assert_eq!(copy.size_and_age().unwrap().0, expected_keys);
    }
}

#[tokio::test(start_paused = true)]
async fn peer_stays_unheard_when_its_dead_engines_expire() {
    let world = cluster_with_prompt("m", 16).await;

    for (total, unheard, state, warning) in [
        (0, 0, PeerState::Live, "no engine in its index"),
        (2, 2, PeerState::Unheard, "2 of 2"),
        (0, 0, PeerState::Unheard, "no engine in its index"),
        (2, 1, PeerState::Live, "1 of 2"),
    ] {
        let engines = Some(PeerEngines {
            total,
            unheard,
            learning: 0,
        });
        set_peers(
            &world,
            &[KeySample {
                engines,
                ..KeySample::default()
            }],
        );

        let answer = world.score_tokens("m", prompt()).await;
        assert_eq!(answer.peer_states[0].state(), state);
        assert!(answer.warnings.concat().contains(warning), "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn peer_has_a_warning_while_repeated_large_changes_delay_its_sample() {
    let world = cluster_with_prompt("m", 16).await;
    let large = [KeySample {
        removed: vec![1; 1_300_000],
        ..KeySample::default()
    }];
    set_peers(&world, &large);
    set_peers(&world, &large);

    sleep(Duration::from_secs(12)).await;
    let answer = world.score_tokens("m", prompt()).await;

    assert_eq!(answer.peer_states[0].state(), PeerState::Live);
    assert!(
        answer
            .warnings
            .concat()
            .contains("p0 (its sample is 12 s old)")
    );
}

#[test]
fn peer_settings_refuse_a_repeated_name_a_missing_port_and_an_unused_authority() {
    let peers = json!({"peers": [
        {"name": "ohio", "urls": ["https://ohio:50051/", "10.0.0.1:50051"]},
        {"name": "ohio", "urls": []},
        {"name": "a/b", "urls": ["https://paris", "paris:50051"], "ca": "ca.crt"},
    ]});
    let settings: ScorerSettings = serde_json::from_value(peers).unwrap();

    let mut errors = ValidationErrors::new();
    settings.validate(&mut errors);

    let paths: Vec<_> = errors
        .list()
        .iter()
        .map(|error| error.path.as_str())
        .collect();
    assert_eq!(
        paths.join(" "),
        "peers.1.urls peers.1.name peers.2.name peers.2.urls.0 peers.2.urls.1"
    );
}
