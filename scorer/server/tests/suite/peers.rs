//! Answers about other clusters: their matches, their states, and clusters that differ.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use common_server::config::ValidationErrors;
use common_server::diagnosis;
use proto_api::v1::{KeySample, PeerState, ScoreResponse};
use proto_api::{Input, KeyForm, KeyList, ScoreQuery};
use proto_model::{LocalHash, Medium};
use scorer_server::{
    ModelSettings, ModelsSettings, SampleFailure, SampleSource, ScorerSettings, follow_peer,
};
use serde_json::json;
use tokio::time::sleep;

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
    let world = cluster_with_prompt(model, block_size).await;
    let sampler = &world.scorer.key_sampler;
    let complete = async {
        while sampler.read(0).incomplete {
            sleep(Duration::from_millis(5)).await;
        }
    };

    tokio::select! {
        () = sampler.run() => {}
        () = complete => {}
    }
    sampler.read(0)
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
        .map(|row| row.cluster.as_str())
        .collect();
    names.sort_unstable();
    names.join(" ")
}

/// Gives each answer after its seconds, and then no more.
struct ScriptedSource(VecDeque<(u64, Result<KeySample, SampleFailure>)>);

impl SampleSource for ScriptedSource {
    fn location(&self) -> String {
        String::new()
    }

    async fn read_after(&mut self, _: u64) -> Result<KeySample, SampleFailure> {
        let Some((seconds, answer)) = self.0.pop_front() else {
            return std::future::pending().await;
        };
        sleep(Duration::from_secs(seconds)).await;
        answer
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
    let answers = [(2, Ok(sample.clone())), (80, Ok(sample))];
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
        let has_finding = diagnosis::current()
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
                .all(|row| (row.unheard_ms > 0) == is_lost)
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
