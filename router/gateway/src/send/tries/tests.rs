use super::*;

const SECOND: Duration = Duration::from_secs(1);

const CHAT: RequestFacts = RequestFacts {
    names_model: true,
    names_rank: false,
    is_single_use: false,
    reached_elsewhere: 0,
};

/// A status may be followed by `key` for the gateway's key, or by `peer` for a peer's gateway.
fn result(word: &str) -> TryResult {
    match word {
        "unreachable" => Err(Failure::Unreachable),
        "cut" => Err(Failure::Cut),
        "timeout" => Err(Failure::TimedOut),
        "silent" => Err(Failure::Silent(SECOND)),
        "malformed" => Err(Failure::Malformed),
        "noprefill" => Err(Failure::NoPrefill),
        _ => Ok(Reply {
            status: word[..3].parse().unwrap(),
            had_gateway_key: word.ends_with("key"),
            is_from_peer: word.ends_with("peer"),
        }),
    }
}

/// Plays events such as `[ab] 429 skip`, where letters in brackets are candidates. Returns the effects.
fn play(request: RequestFacts, events: &str) -> String {
    let mut tries = Tries::new(request, Some('a'));
    let mut effects = Vec::new();

    for word in events.split(' ') {
        let event = match word {
            "skip" => Event::Skipped,
            _ if word.starts_with('[') => {
                Event::Candidates(word.trim_matches(['[', ']']).chars().collect())
            }
            _ => Event::Tried(result(word)),
        };

        let (verdict, next) = tries.on(event);
        if verdict != Verdict::Open {
            effects.push(format!("{verdict:?}"));
        }
        effects.push(match next {
            Next::Try(next) if next.names_rank => format!("{}+rank", next.engine),
            Next::Try(next) => next.engine.to_string(),
            Next::Repeat(next) => format!("{}-rank", next.engine),
            Next::FindBetter { refuser, status } => format!("FindBetter({refuser},{status})"),
            other => format!("{other:?}"),
        });
    }
    effects.join(" ")
}

#[test]
#[rustfmt::skip]
fn each_result_has_its_verdict_and_its_next_try() {
    let no_model = RequestFacts::default();
    let ranked = RequestFacts { names_rank: true, ..CHAT };
    let single_use = RequestFacts { is_single_use: true, ..ranked };
    let crossed = RequestFacts { reached_elsewhere: 9, ..CHAT };

    for (request, events, expected) in [
        (CHAT, "[ab] 200", "a Pass"),
        (CHAT, "[ab] 403", "a Pass"),
        (CHAT, "[ab] skip 200", "a b Pass"),
        (CHAT, "[ab] 429 429", "a Blameless b Blameless Pass"),
        (CHAT, "[abcd] 500 cut timeout", "a Suspect b Suspect c Failed(Abandoned) Pass"),
        (CHAT, "[abcd] cut cut cut", "a Suspect b Suspect c Suspect Refuse(NoAnswer)"),
        (CHAT, "[a] 503 [b] 503", "a Suspect FindSpares(Doubted) b Suspect Pass"),
        (CHAT, "[a] unreachable [b] unreachable", "a Failed(Unreachable) FindSpares(LastResort) b Failed(Unreachable) Refuse(NoneReached)"),
        (CHAT, "[ab] silent", "a Failed(Abandoned) Refuse(Silent(1s))"),
        (CHAT, "[ab] malformed", "a Suspect Refuse(NoAnswer)"),
        (CHAT, "[ab] noprefill", "a Failed(Unknown) Refuse(NoPrefill)"),
        (CHAT, "[ab] 401", "a Pass"),
        (CHAT, "[ab] 401key 200", "a Suspect b Pass"),
        (CHAT, "[ab] 500peer", "a Suspect Pass"),
        (CHAT, "[ab] 503peer 200", "a Suspect b Pass"),
        (CHAT, "[ab] 404 [c] 200", "a Blameless FindBetter(a,404) c Pass"),
        (CHAT, "[ab] 400 []", "a Blameless FindBetter(a,400) Pass"),
        (no_model, "[ab] 404", "a Pass"),
        (no_model, "[ab] 500", "a Pass"),
        (no_model, "[ab] 503 200", "a Suspect b Pass"),
        (ranked, "[ab] 422 200", "a+rank a-rank RankRefused Pass"),
        (ranked, "[ab] 400 400 []", "a+rank a-rank Blameless FindBetter(a,400) Pass"),
        (ranked, "[ab] 429 422", "a+rank Blameless b Pass"),
        (single_use, "[ab] 503", "a Suspect Pass"),
        (single_use, "[ab] unreachable 200", "a Failed(Unreachable) b Pass"),
        (crossed, "[ab] cut", "a Suspect Refuse(NoAnswer)"),
    ] {
        assert_eq!(play(request, events), expected, "{events}");
    }
}

#[test]
#[rustfmt::skip]
fn prefill_engines_that_fail_leave_one_try_for_the_decode_engine() {
    use AfterPrefill::{GiveUp, NextEngine, PassRefusal, RepeatWithoutRank};

    for (results, named_rank, expected) in [
        ("400", true, (Verdict::Blameless, RepeatWithoutRank)),
        ("400", false, (Verdict::Blameless, PassRefusal)),
        ("401", false, (Verdict::Blameless, PassRefusal)),
        ("401key", false, (Verdict::Suspect, NextEngine)),
        ("429", false, (Verdict::Blameless, NextEngine)),
        ("429 500", false, (Verdict::Suspect, GiveUp)),
        ("cut timeout", false, (Verdict::Failed(Outcome::Abandoned), GiveUp)),
        ("cut unreachable", false, (Verdict::Failed(Outcome::Unreachable), NextEngine)),
    ] {
        let mut tries = Tries::new(CHAT, Some('a'));
        let mut last = None;
        for word in results.split(' ') {
            last = Some(tries.on_prefill_failure(result(word), named_rank));
        }
        assert_eq!(last, Some(expected), "{results}");
    }
}

#[test]
fn a_failed_transfer_is_followed_by_the_plain_body() {
    for (word, expected, reached) in [
        ("200", AfterTransfer::Keep, 0),
        ("503", AfterTransfer::Keep, 0),
        ("silent", AfterTransfer::Keep, 0),
        ("400", AfterTransfer::SendPlain, 0),
        ("500", AfterTransfer::SendPlain, 0),
        ("timeout", AfterTransfer::SendPlain, 0),
        ("cut", AfterTransfer::SendPlain, 1),
    ] {
        let mut tries = Tries::new(CHAT, Some('a'));
        assert_eq!(tries.on_transfer(result(word)), expected, "{word}");
        assert_eq!(tries.reached(), reached, "{word}");
    }
}

#[test]
fn suspects_are_blamed_by_how_the_request_ends() {
    for (status, suspects, is_secondary_model, expected) in [
        (Some(200), 2, true, Outcome::FailedAlone),
        (Some(500), 2, true, Outcome::Unknown),
        (Some(500), 2, false, Outcome::FailedEverywhere),
        (None, 1, false, Outcome::Failed),
    ] {
        assert_eq!(blame(status, suspects, is_secondary_model), expected);
    }
}
