use std::cell::RefCell;
use std::sync::Arc;

use proto_api::v1::prefix_trace::Obstacle;
use proto_api::v1::{ConsideredEndpoint, Decision, DecisionResult, Prediction, PrefixTrace};
use proto_api::{PromptCheckpoint, PromptPart};
use proto_model::{
    BlockKey, Cursor, Delta, EngineHash, Extras, Holder, Incarnation, KeySpace, Learning,
    LearningPhase, Medium, MediumSet, Profile, Publisher, PublisherStatus, Rank, Source,
    SpaceAnnounced, Timestamp, Trust,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use scorer_index::PrefixIndex;

use super::evicted::EvictedBlockSample;
use super::more_cache::TIMES;
use super::*;
use crate::{
    DecisionFilter, Decisions, EngineCounterIncrease, IndexView, ObservedIndex, PromptTokenCounts,
};

const HOUR: Duration = Duration::from_secs(3600);

/// A word is a part of 256 tokens: a tool (`t1`), the system text (`s1`) or a message. The request
/// takes 0.5 s, and `held` has the parts at the chosen endpoint and at another.
fn decision(words: &str, at_ms: u64, held: [u32; 2]) -> Decision {
    let (mut prefix, mut numbers) = (0_u64, [0; 2]);
    let mark = |(word, count): (&str, u32)| {
        let text = u32::from_str_radix(word, 36).unwrap();
        prefix = prefix.wrapping_mul(1_000_003).wrapping_add(text.into());
        let part = match &word[..1] {
            "t" => PromptPart::Tool,
            "s" => PromptPart::System,
            _ => PromptPart::Message,
        };
        let number = &mut numbers[usize::from(part == PromptPart::Tool)];
        *number += 1;
        PromptCheckpoint {
            prefix,
            text,
            end: 1024 * count,
            part,
            number: *number,
            ends_part: true,
        }
    };
    let marks: Vec<_> = words.split(' ').zip(1..).map(mark).collect();
    let endpoint = |(parts, address): (u32, &str)| ConsideredEndpoint {
        address: address.to_owned(),
        cached_tokens: 256 * parts,
        ..Default::default()
    };
    Decision {
        number: at_ms,
        request_id: at_ms.to_string(),
        decided_at_ms: at_ms,
        mode: "tracking".to_owned(),
        eligible: 2,
        has_exact_events: true,
        endpoints: held.into_iter().zip(["a", "b"]).map(endpoint).collect(),
        prediction: Some(Prediction {
            confirmed_tokens: 256 * held[0],
            block_size: 16,
            ..Default::default()
        }),
        result: Some(DecisionResult {
            served_by: "a".to_owned(),
            status: Some(200),
            complete: true,
            prompt_tokens: Some(256 * marks.len() as u64),
            cached_tokens: Some(256 * u64::from(held[0])),
            duration_us: Some(500_000),
            ..Default::default()
        }),
        trace: PrefixTrace {
            block_size: 16,
            held_tokens: 256 * held[0].max(held[1]),
            unseen_tokens: 1024,
            intact_ms: u32::MAX,
            ..Default::default()
        }
        .encoded(),
        marks: PromptCheckpoint::pack(marks.into_iter()),
        ..Default::default()
    }
}

fn traced(mut decision: Decision, change: impl Fn(&mut PrefixTrace)) -> Decision {
    let mut trace = decision.prefix_trace();
    change(&mut trace);
    decision.trace = trace.encoded();
    decision
}

fn result_of(decision: &mut Decision) -> &mut DecisionResult {
    decision.result.as_mut().unwrap()
}

/// The causes of the last of some reports.
fn explained(reports: Vec<Decision>) -> String {
    let (decisions, id) = (
        Decisions::default(),
        reports.last().unwrap().request_id.clone(),
    );
    decisions.keep(reports, &BTreeMap::new(), None);
    let found = &decisions.latest(&DecisionFilter::of_request(&id), 1)[0];
    assert!(found.marks.is_empty());
    let lines = Vec::from_iter(found.causes.iter().flat_map(causes_in_words));
    lines.join("; ").replace(" tokens computed:", "")
}

#[test]
fn computed_tokens_are_attributed_to_miss_causes() {
    #[rustfmt::skip]
    let table = [
        ("s1 u1", "s1 u1 a1 u2", [2, 0], "512 new"),
        ("s1 u1", "s1 u1 a1", [0, 2], "512 held by another engine; 256 new"),
        ("s1 u1 a1", "s2 u1 a1 u2", [0, 0], "768 changed by the client, at the system text; 256 new"),
        ("s1 u1 a1 u2", "s1 u9 a1 u2 a2", [1, 0], "768 changed by the client, at message 2; 256 new"),
        ("t1 t2 t3 s1", "t1 t3 t2 s1 u1", [1, 0], "768 changed by the client, at tool 2; 256 new"),
        // The template may have the system text before the tools.
        ("t1 t2 s1 u1", "t1 t2 s2 u2", [0, 0], "512 new; 512 changed by the client, at the system text"),
        // A shared closing sentence is no change, nor is a quotation.
        ("u1 u2 u3", "u4 u5 u3", [0, 0], "768 new"),
        ("u1 a1 u2", "u1 a1 u2 a1 u2", [3, 0], "512 new"),
    ];

    for (first, second, held, expected) in table {
        let reports = vec![decision(first, 0, [0, 0]), decision(second, 10_000, held)];
        assert_eq!(explained(reports), expected, "{first}, then {second}");
    }
}

#[test]
fn prefix_on_another_data_parallel_rank_counts_as_held_elsewhere() {
    let mut second = decision("s1 u1 a1", 10_000, [2, 0]);
    second.result.as_mut().unwrap().cached_tokens = Some(0);
    let prediction = second.prediction.as_mut().unwrap();
    prediction.confirmed_tokens = 512;
    prediction.several_ranks = true;

    let reports = vec![decision("s1 u1", 0, [0, 0]), second];
    assert_eq!(
        explained(reports),
        "512 held by another engine, on another data-parallel rank; 256 new"
    );
}

#[test]
fn failed_and_concurrent_requests_do_not_count_as_evictions() {
    let request = |at_ms| decision("s1 u1", at_ms, [0, 0]);
    let mut failed = request(0);
    failed.result.as_mut().unwrap().status = Some(503);
    assert_eq!(explained(vec![failed.clone()]), "");
    assert_eq!(explained(vec![failed, request(9_000)]), "512 new");

    let mut unfetched = request(9_000);
    unfetched.fetched_tokens = 512;
    assert_eq!(
        explained(vec![request(0), unfetched]),
        "512 held by another engine, after a fetch that did not bring them"
    );

    // Pickers report in any order, and may send one prompt to two engines at once.
    assert_eq!(explained(vec![request(100), request(0)]), "512 new");

    let mut elsewhere = request(0);
    result_of(&mut elsewhere).served_by = "b".to_owned();
    let both = explained(vec![elsewhere, request(100)]);
    assert!(
        both.starts_with("496 held by another engine, estimated"),
        "{both}"
    );

    let together = explained(vec![request(0), request(100)]);
    assert!(together.starts_with("496 unexplained"), "{together}");
}

#[test]
fn miss_cause_of_resent_text_follows_the_index_trace() {
    type Change = fn(&mut PrefixTrace);
    #[rustfmt::skip]
    let table: [(Change, &str); 12] = [
        (|trace| trace.past_tokens = 1024, "768 evicted, last used 9 s before; 256 new"),
        (|trace| (trace.past_tokens, trace.engine_ended) = (1024, true), "768 evicted, with an engine that ended"),
        (|trace| trace.held_tokens = 1024, "768 held by another engine, on an engine that could not take"),
        (|_| (), "768 rewritten by the chat template; 256 new"),
        (|trace| trace.past_tokens = 400, "624 rewritten by the chat template; 256 new; 144 evicted"),
        (|trace| trace.set_obstacle(Obstacle::PromptLogprobs), "768 not cacheable, for the prompt's log"),
        (|trace| trace.set_obstacle(Obstacle::Truncated), "768 not cacheable, because the prompt's beginning"),
        (|trace| trace.set_obstacle(Obstacle::SeveralPrompts), "768 unexplained, in the later prompts"),
        (|trace| *trace = PrefixTrace::default(), "768 unexplained, sent before, but not checked"),
        // The scorer may have missed the removal, or forgotten it, or forgotten only its end.
        (|trace| trace.intact_ms = 5_000, "768 unexplained, sent before, but not known"),
        (|trace| trace.window_ages_ms = vec![1_000; 6], "768 unexplained, sent before, but not known"),
        (|trace| (trace.past_tokens, trace.window_ages_ms) = (896, vec![1_000; 3]), "768 evicted"),
    ];

    for (change, expected) in table {
        let next_turn = traced(decision("s1 u1 a1 u2 a2", 10_000, [1, 1]), change);
        let said = explained(vec![decision("s1 u1 a1 u2", 0, [0, 0]), next_turn]);
        assert!(said.starts_with(expected), "{said}");
    }
}

#[test]
fn miss_is_blamed_on_a_hybrid_state_only_where_attention_blocks_were_held() {
    const NO_STATE: &str = "768 not cacheable, for lack of a hybrid model's";
    type Change = fn(&mut Decision);
    #[rustfmt::skip]
    let table: [(&str, u32, Change, &str); 7] = [
        ("as predicted", 0, |_| (), NO_STATE),
        ("another copy was evicted", 768, |_| (), NO_STATE),
        ("the prefix's end was evicted", 1008, |_| (), "1008 evicted"),
        ("just sent to another engine", 0, |it| it.endpoints[1].cached_tokens = 768, NO_STATE),
        ("not reported", 0, |it| result_of(it).cached_tokens = None, NO_STATE),
        ("learning", 0, |it| it.learning = true, NO_STATE),
        ("learning, not reported", 0, |it| (it.learning, result_of(it).cached_tokens) = (true, None), "1024 new"),
    ];

    for (case, past_tokens, change, expected) in table {
        let mut question = traced(decision("s1 u1 u2 u3", 0, [0, 0]), |trace| {
            trace.attention_tokens = 768;
            trace.past_tokens = past_tokens;
        });
        change(&mut question);

        let said = explained(vec![question]);

        assert!(said.starts_with(expected), "{case}: {said}");
    }
}

#[test]
fn hit_at_another_engine_comes_before_a_missing_hybrid_state() {
    let question = traced(decision("s1 u1 u2 u3", 0, [0, 1]), |trace| {
        trace.attention_tokens = 1008;
    });

    let causes = savings_of(vec![question]).causes;

    let tokens = Vec::from_iter(causes.iter().map(|it| (it.cause.as_str(), it.tokens)));
    assert_eq!(
        tokens,
        [("not_cacheable", 752), ("held_elsewhere", 256), ("new", 16)]
    );
    assert!(
        causes[0]
            .remedy
            .contains("--prefix-cache-retention-interval")
    );
}

/// Two prompts that share 1,024 tokens, of which the second engine's hit has the whole blocks.
fn prompts_with_shared_prefix(block_size: u32) -> Vec<Decision> {
    let hit = 1024 / block_size * block_size;
    let mut second = traced(decision("s1 u1 a1 u2 u4", 10_000, [0, 0]), |trace| {
        trace.block_size = block_size;
        trace.held_tokens = hit;
    });
    result_of(&mut second).cached_tokens = Some(hit.into());
    vec![decision("s1 u1 a1 u2 u3", 0, [0, 0]), second]
}

#[test]
fn shared_prefix_that_ends_inside_a_large_block_is_not_new() {
    for (block_size, expected) in [(2096, 1024), (784, 240), (48, 0)] {
        let savings = savings_of(prompts_with_shared_prefix(block_size));

        let tokens = tokens_of_reason(&savings, "partial_block");
        assert_eq!(tokens, expected, "blocks of {block_size}");
    }
}

#[test]
fn remedy_for_a_partial_block_names_the_block_size_from_events_or_metrics() {
    let with_events = prompts_with_shared_prefix(2096);
    let mut before_any_event = with_events.clone();
    before_any_event[1].trace.clear();
    before_any_event[1].block_size = 2096;

    for reports in [with_events, before_any_event] {
        let causes = savings_of(reports).causes;

        let remedy = &causes[1].remedy;
        assert!(
            remedy.starts_with("The mean block size is 2096 "),
            "{remedy}"
        );
        assert!(remedy.contains("--prefix-match-unit"), "{remedy}");
    }
}

#[test]
fn miss_is_blamed_on_learning_only_for_another_engines_unindexed_prompt() {
    #[rustfmt::skip]
    let table = [
        ("b", true, 0, "768 not in the index yet, sent before to another engine"),
        ("b", true, 1024, "768 evicted"),
        ("b", true, 400, "624 unexplained, sent before, while KVAtlas was learning"),
        ("a", true, 0, "768 unexplained, sent before, while KVAtlas was learning"),
        ("b", false, 0, "768 unexplained, sent before, but not checked"),
    ];

    for (engine, learning, past_tokens, expected) in table {
        let mut first = Decision {
            learning,
            has_exact_events: false,
            ..decision("s1 u1 a1 u2", 0, [0, 0])
        };
        result_of(&mut first).served_by = engine.to_owned();
        let next_turn = decision("s1 u1 a1 u2 a2", 10_000, [1, 1]);
        let next_turn = traced(next_turn, |trace| trace.past_tokens = past_tokens);
        let reports = vec![first, next_turn];

        let said = explained(reports.clone());
        assert!(said.starts_with(expected), "{said}");
        for cause in savings_of(reports).causes {
            assert!(!cause.remedy.contains("--kv-events-config"));
        }
    }
}

#[test]
fn remedy_for_rewritten_prompts_names_system_messages_and_reasoning() {
    let turns = vec![
        decision("s1 u1 a1 u2", 0, [0, 0]),
        decision("s1 u1 a1 u2 a2", 10_000, [1, 1]),
    ];

    let causes = savings_of(turns).causes;

    for words in ["system messages", "reasoning"] {
        assert!(
            causes.iter().any(|cause| cause.remedy.contains(words)),
            "{words}"
        );
    }
}

#[test]
fn dropped_reasoning_is_neither_rewritten_nor_new() {
    let mut next_turn = decision("s1 u1 a1 u2 a2", 10_000, [1, 1]);
    result_of(&mut next_turn).prompt_tokens = Some(1280 - 400);
    let said = explained(vec![decision("s1 u1 a1 u2", 0, [0, 0]), next_turn]);
    assert_eq!(said, "368 rewritten by the chat template; 256 new");
}

#[test]
fn failed_hit_prediction_at_an_idle_engine_counts_as_eviction_only_after_a_removal() {
    for (is_removed, expected) in [(true, "512 evicted"), (false, "512 unexplained, although")] {
        let mut waiting = decision("s1 u1 a1", 10_000, [2, 0]);
        waiting.held_prefix_removed = is_removed;
        result_of(&mut waiting).cached_tokens = Some(0);

        let said = explained(vec![decision("s1 u1", 0, [0, 0]), waiting]);
        assert!(said.starts_with(expected), "{said}");
    }
}

#[test]
fn failed_hit_prediction_behind_other_prompts_counts_as_eviction_if_the_index_is_exact() {
    for (is_exact, expected) in [(true, "512 evicted"), (false, "512 unexplained, although")] {
        let mut waiting = decision("s1 u1 a1", 10_000, [2, 0]);
        waiting.has_exact_events = is_exact;
        waiting.endpoints[0].requests = 1;
        waiting.endpoints[0].wait = 0.5;
        result_of(&mut waiting).cached_tokens = Some(0);

        let said = explained(vec![decision("s1 u1", 0, [0, 0]), waiting]);
        assert!(said.starts_with(expected), "{said}");
    }
}

#[test]
fn prefix_on_another_prefill_engine_counts_as_held_elsewhere() {
    let mut request = traced(decision("s1 u1 a1", 0, [0, 0]), |trace| {
        trace.held_tokens = 512
    });
    request.prefill = Some("p".to_owned());
    let said = explained(vec![request]);
    assert!(
        said.starts_with("512 held by another engine, on another prefill"),
        "{said}"
    );
}

fn savings_of(reports: Vec<Decision>) -> ModelSavings {
    let decisions = Decisions::default();
    decisions.keep(reports, &BTreeMap::new(), None);
    Savings::of(
        decisions.routed_requests(),
        std::iter::empty(),
        HOUR,
        |_| None,
        &BTreeSet::new(),
    )
    .fleet
}

#[test]
fn changed_prompt_example_comes_from_the_costliest_position() {
    let savings = savings_of(vec![
        decision("s1 u1 a1 u2", 0, [0, 0]),
        decision("s2 u1 a1 u2", 10_000, [0, 0]),
        decision("s1 u9 a1 u2", 20_000, [1, 0]),
    ]);
    let changed = &savings.causes[0];
    assert_eq!(changed.detail.as_deref(), Some("most in the system prompt"));
    assert_eq!(changed.example.as_deref(), Some("10000"));
}

#[test]
fn hits_are_split_into_reported_predicted_and_estimated() {
    let unreported = |at_ms, estimated: bool| {
        let mut request = decision("s1 u1", at_ms, [1, 0]);
        request.exact = !estimated;
        result_of(&mut request).predicted_tokens = Some(256);
        result_of(&mut request).cached_tokens = None;
        request
    };

    let exact = savings_of(
        (0..REQUESTS_MIN)
            .map(|at_ms| unreported(at_ms, false))
            .collect(),
    );
    assert!(exact.caveats.is_empty());

    let mixed = savings_of(vec![
        decision("s1", 0, [0, 0]),
        unreported(1, false),
        unreported(2, true),
    ]);
    let parts = Vec::from_iter(
        mixed
            .hits
            .iter()
            .map(|part| (part.basis, part.cached_tokens)),
    );
    assert_eq!(
        parts,
        [
            (HitCountBasis::Reported, 0),
            (HitCountBasis::Predicted, 256),
            (HitCountBasis::Estimated, 256)
        ]
    );
    assert_eq!(mixed.caveats, [HITS_ARE_ESTIMATED, TOO_FEW_REQUESTS]);
}

/// What engine `a` has counted of requests of 1,024 tokens.
fn gain(requests: u64, cached: u64) -> EngineCounterIncrease {
    EngineCounterIncrease {
        address: "a".to_owned(),
        model: "m".to_owned(),
        counts_hits: true,
        requests,
        first_token_seconds: 0.0,
        tokens: PromptTokenCounts {
            prompt: 1024 * requests,
            cached,
        },
    }
}

/// The report on 40 requests at `engine`, of whose 1,024 tokens the picker expected half to be cached.
fn savings_without_events(engine: &str, counted: EngineCounterIncrease) -> ModelSavings {
    let estimated = |number: u64| {
        let mut request = decision(&format!("s1 u1 a{number} v{number}"), number * 1000, [2, 0]);
        request.model = "m".to_owned();
        request.has_exact_events = false;
        request.trace.clear();
        request.endpoints[0].address = engine.to_owned();
        result_of(&mut request).served_by = engine.to_owned();
        result_of(&mut request).cached_tokens = None;
        request
    };

    let decisions = Decisions::default();
    decisions.add_gains(&[gain(0, 0)]);
    decisions.keep((0..40).map(estimated).collect(), &BTreeMap::new(), None);
    decisions.add_gains(&[counted]);

    let mut savings = Savings::of(
        decisions.routed_requests(),
        std::iter::empty(),
        HOUR,
        |_| None,
        &BTreeSet::new(),
    );
    let model = savings.models.remove(0);
    let explained: u64 = model.causes.iter().map(|cause| cause.tokens).sum();
    assert_eq!(explained, model.prompt_tokens - model.cached_tokens);
    assert_eq!(model.hit_rate, savings.fleet.hit_rate);
    model
}

fn tokens_of_reason(savings: &ModelSavings, name: &str) -> u64 {
    let reasons = savings.causes.iter().flat_map(|cause| &cause.reasons);
    let named = reasons.filter(|part| part.reason == name);
    named.map(|part| part.tokens).sum()
}

fn notes_of(savings: &ModelSavings) -> String {
    let notes = savings.more_cache_note.iter().chain(&savings.events_note);
    Vec::from_iter(notes.cloned()).join(" ")
}

#[test]
fn estimated_hits_missing_from_engine_counters_count_as_not_reused() {
    let savings = savings_without_events("a", gain(40, 40 * 128));

    assert_eq!(savings.hit_rate, Some(0.125));
    assert!(
        matches!(&savings.hits[..], [only] if only.from_metrics && only.basis == HitCountBasis::Reported)
    );
    assert!(savings.caveats.is_empty());
    assert_eq!(tokens_of_reason(&savings, "not_reused"), 40 * 384);

    let notes = notes_of(&savings);
    assert!(notes.contains("to about 50% at best"), "{notes}");
    assert!(notes.contains("expect few more hits"), "{notes}");
}

#[test]
fn savings_promise_little_gain_when_engines_reach_the_estimated_hits() {
    for (cached, hit_rate) in [(480, 0.468_75), (512, 0.5), (768, 0.75)] {
        let savings = savings_without_events("a", gain(40, 40 * cached));
        assert_eq!(savings.hit_rate, Some(hit_rate));

        let notes = notes_of(&savings);
        assert!(notes.contains("would gain little"), "{notes}");
        assert!(notes.contains("would add few hits"), "{notes}");
    }
}

#[test]
fn misses_possibly_from_other_clients_are_not_blamed_on_the_caches() {
    let savings = savings_without_events("a", gain(80, 40 * 512));

    assert_eq!(savings.hit_rate, Some(0.25));
    assert_eq!(savings.hits[0].basis, HitCountBasis::Estimated);
    assert_eq!(tokens_of_reason(&savings, "not_reused"), 0);
    assert_eq!(tokens_of_reason(&savings, "among_others"), 40 * 256);
    assert!(notes_of(&savings).contains("also serve other clients"));
    assert!(notes_of(&savings).contains("unknown without KV events"));
    assert_eq!(savings.engine_metrics.unwrap().other_tokens, 40 * 1024);
}

#[test]
fn engine_counters_do_not_correct_another_engines_hits() {
    let savings = savings_without_events("without counters", gain(40, 0));

    assert_eq!(savings.hit_rate, Some(0.5));
    assert_eq!(savings.caveats, [HITS_ARE_ESTIMATED]);
    assert!(notes_of(&savings).ends_with("unknown without KV events."));
}

#[test]
fn savings_without_routed_requests_use_counters_and_note_missing_events() {
    let decisions = Decisions::default();
    decisions.add_gains(&[gain(4, 1024)]);

    for has_events in [false, true] {
        let with_events = BTreeSet::from_iter(has_events.then(|| "m".to_owned()));
        let savings = Savings::of(
            decisions.routed_requests(),
            std::iter::empty(),
            HOUR,
            |_| None,
            &with_events,
        );

        for sums in [&savings.fleet, &savings.models[0]] {
            assert_eq!((sums.requests, sums.hit_rate), (0, Some(0.25)));
            assert_eq!(notes_of(sums).contains("without KV events"), !has_events);
            assert_eq!(sums.events_note.is_some(), !has_events);
        }
    }
}

#[test]
fn eviction_remedy_agrees_with_the_outlook_for_more_cache() {
    // Blocks: in the sample, outside of it, computed again within it, and called evicted.
    let table = [
        ([50, 0, 0, 0], MoreCacheVerdict::NoGain, None),
        (
            [9_000, 0, 3, 3],
            MoreCacheVerdict::LittleGain,
            Some(FOR_LITTLE_GAIN),
        ),
        ([50, 750, 0, 0], MoreCacheVerdict::TooFewSamples, None),
        (
            [50, 750, 0, 7],
            MoreCacheVerdict::TooFewSamples,
            Some(FOR_FEW_EVICTIONS),
        ),
        (
            [9_000, 0, 30, 900],
            MoreCacheVerdict::OutOfReach,
            Some(FOR_OUT_OF_REACH),
        ),
        (
            [9_000, 0, 900, 900],
            MoreCacheVerdict::Gain,
            Some(CacheMissReason::Removed.text().remedy),
        ),
    ];

    for ([sampled, unsampled, recomputed, evicted], outlook, remedy) in table {
        let mut sums = SavingsSums::default();
        sums[SavingsCounterKind::Stored] = 16 * (sampled + unsampled);
        sums[SavingsCounterKind::Prompt] = sums[SavingsCounterKind::Stored];
        sums[SavingsCounterKind::SampledBlocks] = sampled;
        sums[SavingsCounterKind::UnsampledBlocks] = unsampled;
        sums[SavingsCounterKind::Recomputations] = recomputed;
        sums[SavingsCounterKind::Within8] = 16 * recomputed;
        sums[CacheMissReason::Removed] = 16 * evicted;

        let savings = ModelSavings::new(None, &sums, HOUR, false);
        assert_eq!(savings.more_cache_note.as_deref(), outlook.note());
        assert_eq!(savings.causes.first().map(|cause| &*cause.remedy), remedy);
    }
}

#[test]
fn reply_counts_as_resent_only_if_the_next_turn_contains_it() {
    for (reply_tokens, expected) in [(256, "1024 unexplained"), (4_000, "768 unexplained")] {
        let mut first = decision("s1 u1 u2", 0, [0, 0]);
        result_of(&mut first).completion_tokens = Some(reply_tokens);
        let mut next_turn = decision("s1 u1 u2 a1 u3", 900, [0, 0]);
        next_turn.trace.clear();

        let said = explained(vec![first, next_turn]);
        assert!(said.starts_with(expected), "{said}");
    }
}

#[test]
fn random_decisions_count_once_and_miss_causes_sum_to_computed_tokens() {
    let (mut random, tally) = (SmallRng::seed_from_u64(1), Arc::<SavingsTally>::default());
    let decisions = Decisions::new(Arc::clone(&tally));

    for number in 0..2_000 {
        let words = (0..random.random_range(1..6))
            .map(|_| ["t1", "s1", "s2", "u1", "u2"][random.random_range(0..5)]);
        let words = words.collect::<Vec<_>>().join(" ");
        let held = [(); 2].map(|()| random.random_range(0..4));
        let mut report = decision(&words, number * 7_919 % 2_003 * 100, held);

        let mut any = || [None, Some(0), Some(700), Some(u64::MAX)][random.random_range(0..4)];
        let result = report.result.as_mut().unwrap();
        (
            result.prompt_tokens,
            result.cached_tokens,
            result.completion_tokens,
        ) = (any(), any(), any());
        report.prompt_tokens = any().unwrap_or(9) as u32;
        (report.model, report.fallback) = ((number % 99).to_string(), any().map(|_| String::new()));
        if number % 5 == 0 {
            report.learning = true;
            result_of(&mut report).served_by = "b".to_owned();
        }

        let [past, obstacle] = [(); 2].map(|()| random.random_range(0..4));
        let report = traced(report, |trace| {
            trace.past_tokens = [0, 0, 600, u32::MAX][past];
            trace.obstacle = obstacle as i32;
        });

        let begun = Decision {
            result: None,
            ..report.clone()
        };
        decisions.keep(vec![begun, report.clone(), report], &BTreeMap::new(), None);
    }

    let (models, mut sums) = (tally.last(HOUR, Instant::now()), SavingsSums::default());
    assert_eq!(models.len(), tally::MODELS_MAX + 1);
    models.iter().for_each(|(_, model)| sums.merge(model));

    let fleet = ModelSavings::new(None, &sums, HOUR, false);
    let tokens = Vec::from_iter(fleet.causes.iter().map(|cause| cause.tokens));
    assert_eq!(
        (fleet.requests, tokens.len()),
        (2_000, CacheMissCategory::ALL.len())
    );
    assert_eq!(
        tokens.iter().sum::<u64>(),
        fleet.prompt_tokens - fleet.cached_tokens
    );
    assert!(tokens.iter().rev().is_sorted(), "{tokens:?}");
}

#[test]
fn miss_causes_are_split_by_key_tenant_and_conversation_per_period() {
    let mut seen_blocks = SentPrefixHistory::default();
    let tally = SavingsTally::default();
    let began = Instant::now();
    for (minute, words, key, conversation) in [
        (0, "s1 u1 a1", "ann", "id-1"),
        (20, "s2 u1 a1", "bob", "id-2"),
        (40, "s3 u1 a1", "bob", "id-3"),
        (41, "s4 u1 a1", "eve", "id-3"),
    ] {
        let request = Decision {
            key: Some(key.to_owned()),
            tenant: Some("lab".to_owned()),
            conversation: Some(conversation.to_owned()),
            ..decision(words, 60_000 * u64::from(minute), [0, 0])
        };
        let now = began + HOUR / 60 * minute;
        seen_blocks.explain(&request, &request.marks, "m", false, &tally, now);
    }

    let causes_of_last = |period| {
        let (_, sums) = &tally.last(period, began + HOUR / 60 * 45)[0];
        ModelSavings::new(None, sums, HOUR, false).causes
    };
    let listed = |requesters: &[RequesterShare]| -> Vec<String> {
        let in_words = |part: &RequesterShare| format!("{} {}", part.name, part.tokens);
        requesters.iter().map(in_words).collect()
    };

    let causes = causes_of_last(HOUR);
    assert_eq!((&*causes[0].cause, &*causes[1].cause), ("changed", "new"));
    assert_eq!(listed(&causes[0].keys), ["bob 1536", "eve 768"]);
    assert_eq!(listed(&causes[0].conversations), ["id-3 1536", "id-2 768"]);
    assert_eq!(causes[0].tenants[0].share, 1.0);
    assert_eq!(listed(&causes[1].keys), ["ann 768"]);

    let causes = causes_of_last(HOUR / 6);
    assert_eq!(listed(&causes[0].keys), ["bob 768", "eve 768"]);
}

#[test]
fn a_request_without_checkpoints_counts_once_and_is_unexplained() {
    let decisions = Decisions::default();
    let by_load = Decision {
        mode: "load".to_owned(),
        marks: Default::default(),
        ..decision("s1 u1 a1", 0, [1, 0])
    };
    decisions.keep(vec![by_load.clone(), by_load], &BTreeMap::new(), None);

    let fleet = Savings::of(
        decisions.routed_requests(),
        std::iter::empty(),
        HOUR,
        |_| None,
        &BTreeSet::new(),
    )
    .fleet;
    assert_eq!((fleet.prompt_tokens, fleet.cached_tokens), (768, 256));
    assert_eq!((fleet.unexplained_tokens, fleet.causes.len()), (512, 1));
}

#[test]
fn savings_tally_covers_only_the_requested_period() {
    let (tally, began) = (SavingsTally::default(), Instant::now());
    let minute = |number: u32| began + HOUR / 60 * number;
    for number in 0..500 {
        tally.add("m", minute(number), |sums| {
            sums[SavingsCounterKind::Requests] += 1
        });
    }

    let requests = |period, now| {
        tally
            .last(period, minute(now))
            .first()
            .map(|it| it.1[SavingsCounterKind::Requests])
    };
    assert_eq!(requests(HOUR, 500), Some(60));
    assert_eq!(requests(HOUR / 12, 500), Some(5));
    assert_eq!(requests(HOUR, 600), None);
}

#[test]
fn idle_model_frees_its_tally_slot_and_stays_in_the_totals() {
    let tally = SavingsTally::default();
    let began = Instant::now();
    let count =
        |model: &str, now| tally.add(model, now, |sums| sums[SavingsCounterKind::Requests] += 1);
    let names = |now| Vec::from_iter(tally.last(HOUR, now).into_iter().map(|(name, _)| name));
    for model in 0..tally::MODELS_MAX {
        count(&model.to_string(), began);
    }

    // A report of the last hour still has all of them.
    count("new", began + HOUR);
    assert_eq!(names(began + HOUR).len(), tally::MODELS_MAX + 1);
    assert_eq!(names(began + HOUR)[0], "(others)");

    for model in 1..tally::MODELS_MAX {
        count(&model.to_string(), began + HOUR);
    }
    let later = began + HOUR + HOUR / 60;
    count("new", later);
    count("newer", later);
    assert!(names(later).contains(&"new".to_owned()));
    assert!(!names(later).contains(&"newer".to_owned()));
    let requests = 2 * tally::MODELS_MAX as u64 + 2;
    assert_eq!(tally.total()[SavingsCounterKind::Requests], requests);
}

#[test]
fn eviction_sample_predicts_the_hits_of_larger_caches() {
    // Of prompts of 100 blocks, the caches hold 400: too many for the densest sample.
    const PROMPTS: usize = 400;
    let (mut random, now) = (SmallRng::seed_from_u64(1), Instant::now());
    let mut evicted = EvictedBlockSample::default();
    evicted.resize(0, 100 * PROMPTS as u64);
    assert_eq!(evicted.weight(), 32);

    let mut sampled = || {
        let keys = (0..100).map(|_| BlockKey(random.random()));
        Vec::from_iter(keys.filter(|key| evicted.samples(*key)))
    };
    let prompts = Vec::from_iter((0..12 * PROMPTS).map(|_| sampled()));

    let (mut by_use, mut truth, mut predicted) = (Vec::new(), [0.0; 3], [0.0; 3]);
    for _ in 0..10_000 {
        let prompt = random.random_range(0..prompts.len());
        let distance = by_use.iter().position(|other| *other == prompt);
        distance.map(|at| by_use.remove(at));
        by_use.insert(0, prompt);
        if distance.is_some_and(|at| at < PROMPTS) {
            continue;
        }

        for (at, (times, _)) in TIMES.iter().enumerate() {
            let is_within = distance.is_some_and(|it| it < *times as usize * PROMPTS);
            truth[at] += f64::from(u8::from(is_within)) * 100.0;
        }

        for (band, _) in prompts[prompt].iter().filter_map(|key| evicted.store(*key)) {
            predicted[band..]
                .iter_mut()
                .for_each(|blocks| *blocks += 32.0);
        }
        for key in by_use
            .get(PROMPTS)
            .into_iter()
            .flat_map(|last| &prompts[*last])
        {
            evicted.evict(*key, true, now);
        }
    }

    for (truth, predicted) in truth.into_iter().zip(predicted) {
        let error: f64 = predicted / truth - 1.0;
        assert!(error.abs() < 0.07, "{predicted} for {truth}");
    }
}

const NOW_MS: u64 = 1_800_000_000_000;

/// Stands in for a scorer's replica.
struct Replica {
    index: PrefixIndex,
    directory: RefCell<Directory>,
}

#[derive(Clone, Default)]
struct Directory {
    confirmed: BTreeMap<Holder, Publisher>,
    spaces: BTreeMap<Publisher, KeySpace>,
}

impl ObservedIndex for Replica {
    fn view(&self) -> impl IndexView {
        (&self.index, self.directory.borrow())
    }

    fn apply(&self, delta: &Delta) {
        self.index.apply(delta);
        let mut directory = self.directory.borrow_mut();
        match delta.clone() {
            Delta::HolderBegan {
                holder,
                publisher,
                source: Source::Confirmed,
            } => _ = directory.confirmed.insert(holder, publisher),
            Delta::HolderEnded { holder } => _ = directory.confirmed.remove(&holder),
            Delta::Space(SpaceAnnounced { publisher, space }) => {
                directory.spaces.insert(publisher, space);
            }
            _ => {}
        }
    }
}

impl IndexView for (&PrefixIndex, std::cell::Ref<'_, Directory>) {
    fn is_confirmed(&self, holder: Holder) -> bool {
        self.1.confirmed.contains_key(&holder)
    }

    fn key_space(&self, holder: Holder) -> Option<&KeySpace> {
        self.1.spaces.get(self.1.confirmed.get(&holder)?)
    }

    fn holders(&self, key: BlockKey) -> Vec<(Holder, MediumSet)> {
        self.0.holders(key)
    }

    fn held_by(&self, holder: Holder) -> [u64; Medium::ALL.len()] {
        self.0.held_by(holder)
    }
}

/// Three engines with blocks of 16 tokens, and routes to the first as holder 9.
struct Engines(Replica, ComputedBlockCounter);

fn publisher(engine: u32) -> Publisher {
    let endpoint = format!("10.0.0.{engine}:80").parse().unwrap();
    Publisher {
        endpoint,
        rank: Rank(0),
    }
}

fn began(holder: u32, engine: u32, source: Source) -> Delta {
    Delta::HolderBegan {
        holder: Holder(holder),
        publisher: publisher(engine),
        source,
    }
}

fn stored(holder: u32, medium: Medium, keys: std::ops::Range<u64>) -> Delta {
    Delta::Stored {
        holder: Holder(holder),
        medium,
        keys: keys.map(BlockKey).collect(),
    }
}

fn removed(holder: u32, medium: Medium, keys: std::ops::Range<u64>) -> Delta {
    Delta::Removed {
        holder: Holder(holder),
        medium,
        keys: keys.map(BlockKey).collect(),
    }
}

impl Engines {
    fn new() -> Self {
        let replica = Replica {
            index: PrefixIndex::new(Default::default()),
            directory: RefCell::default(),
        };
        let engines = Self(replica, ComputedBlockCounter::default());
        for engine in 1..=3 {
            engines.start(engine, "m");
        }
        engines.observe(&[began(9, 1, Source::Speculative)]);
        engines
    }

    fn start(&self, engine: u32, model: &str) {
        let space = KeySpace {
            profile: Profile::Content,
            model: model.to_owned(),
            lora: None,
            block_size: 16,
            extras: Extras::Published,
        };
        let space = Delta::Space(SpaceAnnounced {
            publisher: publisher(engine),
            space,
        });
        self.observe(&[began(engine, engine, Source::Confirmed), space]);
    }

    /// The fleet's blocks so far: computed, held elsewhere, and within twice the cache.
    fn observe(&self, deltas: &[Delta]) -> [u64; 3] {
        self.1.observe(&self.0, deltas, NOW_MS);
        let mut sums = SavingsSums::default();
        for (_, model) in self.1.tally.last(HOUR, Instant::now()) {
            sums.merge(&model);
        }
        [
            SavingsCounterKind::Stored,
            SavingsCounterKind::StoredElsewhere,
            SavingsCounterKind::Within2,
        ]
        .map(|sum| sums[sum] / 16)
    }

    /// Messages up to `next`, the last of them `age_ms` old.
    fn publish(&self, engine: u32, next: u64, age_ms: u64, deltas: &[Delta]) -> [u64; 3] {
        let status = Delta::Status(status(engine, next, age_ms));
        self.observe(&[deltas, &[status]].concat())
    }
}

fn status(engine: u32, next: u64, age_ms: u64) -> PublisherStatus {
    PublisherStatus {
        publisher: publisher(engine),
        model: "m".to_owned(),
        cursor: Cursor {
            incarnation: Incarnation(1),
            next,
            timestamp: Timestamp((NOW_MS - age_ms) * 1000),
            trust: Trust::Exact,
        },
        parked: 0,
        lost: 0,
        markers: [0; 4],
        has_split_groups: false,
    }
}

#[test]
fn savings_from_a_hybrid_models_events_omit_markers_and_have_a_caveat() {
    for markers in [0, 3] {
        let engines = Engines::new();
        let mut status = status(1, 1, 0);
        status.markers[Medium::Gpu as usize] = markers;

        engines.observe(&[
            stored(1, Medium::Gpu, 0..8 + markers),
            Delta::Status(status),
        ]);

        let savings = Savings::of(
            Decisions::default().routed_requests(),
            std::iter::once(&engines.1),
            HOUR,
            |_| None,
            &BTreeSet::new(),
        );
        let events = savings.fleet.events.unwrap();
        assert_eq!(events.computed_tokens, 8 * 16, "{markers} markers");
        assert_eq!(events.caveat.is_some(), markers > 0);
    }
}

#[test]
fn savings_count_only_blocks_that_an_engine_computes() {
    use Medium::{Cpu, Gpu};
    let engines = Engines::new();
    let live = |engine, deltas: &[Delta]| engines.publish(engine, 1, 0, deltas);
    assert_eq!(engines.observe(&[stored(9, Gpu, 0..500)]), [0, 0, 0]);

    // An offloaded copy is no second block.
    assert_eq!(
        live(1, &[stored(1, Gpu, 0..37), stored(1, Cpu, 0..37)]),
        [37, 0, 0]
    );
    assert_eq!(live(2, &[stored(2, Gpu, 0..100)]), [137, 37, 0]);

    // Loaded from its own tier, and fetched in the two orders that the state gives.
    assert_eq!(
        live(1, &[removed(1, Gpu, 0..37), stored(1, Gpu, 0..37)]),
        [137, 37, 0]
    );
    assert_eq!(
        live(3, &[stored(3, Cpu, 0..9), stored(3, Gpu, 0..9)]),
        [137, 37, 0]
    );
    assert_eq!(
        live(3, &[stored(3, Gpu, 9..10), stored(3, Cpu, 9..10)]),
        [137, 37, 0]
    );

    engines.1.report_decode_engine("10.0.0.3:80");
    assert_eq!(live(3, &[stored(3, Gpu, 10..20)]), [137, 37, 0]);

    // Only blocks whose last copy was evicted need more cache.
    assert_eq!(
        live(2, &[removed(2, Gpu, 0..100), stored(2, Gpu, 0..100)]),
        [237, 74, 63]
    );

    // More cache does not outlast a restart.
    live(2, &[Delta::HolderEnded { holder: Holder(2) }]);
    assert_eq!(live(1, &[stored(1, Gpu, 37..100)]), [300, 74, 63]);
}

fn learning(engine: u32, phase: LearningPhase) -> Delta {
    Delta::Learning {
        publisher: publisher(engine),
        learning: Some(Learning {
            phase,
            has_proven_hashes: true,
            sweeping: MediumSet::EMPTY,
        }),
    }
}

#[test]
fn linked_blocks_are_not_counted_as_computed() {
    let engines = Engines::new();
    let closed = Delta::QuestionClosed {
        publisher: publisher(2),
        parent: EngineHash(7),
    };
    engines.publish(1, 1, 0, &[stored(1, Medium::Gpu, 0..30)]);
    engines.publish(2, 1, 0, &[learning(2, LearningPhase::Linking)]);

    let answer = [stored(2, Medium::Gpu, 0..30), closed.clone()];
    assert_eq!(engines.publish(2, 1, 0, &answer), [30, 0, 0]);
    let events = [stored(2, Medium::Gpu, 30..35), closed];
    assert_eq!(engines.publish(2, 2, 0, &events), [35, 0, 0]);
}

#[test]
fn swept_blocks_count_as_neither_evictions_nor_capacity() {
    use Medium::Gpu;
    let engines = Engines::new();
    let within_twice = |deltas: &[Delta]| engines.publish(1, 1, 0, deltas)[2];

    // The cache holds 10 blocks, and the index lists 100 more.
    let checking = learning(1, LearningPhase::Checking { percent: 50 });
    within_twice(&[stored(1, Gpu, 0..110), removed(1, Gpu, 100..101), checking]);
    within_twice(&[removed(1, Gpu, 0..100), learning(1, LearningPhase::Done)]);
    assert_eq!(within_twice(&[stored(1, Gpu, 99..100)]), 0);

    for key in 101..140 {
        within_twice(&[
            removed(1, Gpu, key..key + 1),
            stored(1, Gpu, key + 9..key + 10),
        ]);
    }
    assert_eq!(within_twice(&[stored(1, Gpu, 101..140)]), 10);
}

#[test]
fn models_beyond_the_limit_count_for_the_fleet() {
    let engines = Engines::new();
    for number in 1..=tally::MODELS_MAX as u64 + 5 {
        let engine = 10 + number as u32;
        engines.start(engine, &format!("model {number}"));

        let keys = number * 32..(number + 1) * 32;
        let computed_twice = [
            stored(engine, Medium::Gpu, keys.clone()),
            removed(engine, Medium::Gpu, keys.clone()),
            stored(engine, Medium::Gpu, keys),
        ];
        let fleet = engines.publish(engine, 1, 0, &computed_twice);
        assert_eq!(fleet, [number * 64, 0, number * 32], "model {number}");
    }
}

#[test]
fn replayed_events_do_not_count_as_computed_blocks() {
    let engines = Engines::new();
    let mut key = 0;
    let mut counted = |engine, next, age_ms| {
        key += 1;
        engines.publish(
            engine,
            next,
            age_ms,
            &[stored(engine, Medium::Gpu, key..key + 1)],
        )[0]
    };

    // At a first connection, in batches of which the last ends at the present.
    assert_eq!(
        [
            counted(1, 500, 60_000),
            counted(1, 1_000, 5_000),
            counted(1, 1_500, 0)
        ],
        [0; 3]
    );
    assert_eq!([counted(1, 1_501, 0), counted(1, 1_600, 5_000)], [1, 2]);

    // After a lost connection.
    assert_eq!(
        [
            counted(1, 2_000, 60_000),
            counted(1, 2_500, 0),
            counted(1, 2_501, 0)
        ],
        [2, 2, 3]
    );

    // In one batch.
    assert_eq!([counted(2, 500, 0), counted(2, 600, 0)], [3, 4]);
}
