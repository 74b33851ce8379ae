use super::TransferKind::{Fetch, Prefill};
use super::*;

/// `pa` is the transfer from prefill engine `p` to decode engine `a`.
fn pair(name: &str) -> BlamedPathPart<char> {
    let engines = Vec::from_iter(name.chars());
    BlamedPathPart::Pair {
        kind: Prefill,
        from: engines[0],
        to: engines[1],
    }
}

/// Plays outcomes such as `pa+ pb-`. After `-` another path has served the request, after `?` no
/// other path was tried, and after `!` the request has failed everywhere.
fn play(outcomes: &str, now: Instant) -> PathEvidence<char> {
    let mut evidence = PathEvidence::default();
    for word in outcomes.split(' ') {
        let outcome = match &word[2..] {
            "+" => {
                evidence.worked(&pair(word));
                continue;
            }
            "-" => Outcome::FailedAlone,
            "?" => Outcome::Failed,
            _ => Outcome::FailedEverywhere,
        };
        evidence.failed(&pair(word), PathFault::Status(500), outcome, now);
    }
    evidence
}

fn avoided(evidence: &PathEvidence<char>) -> String {
    let mut names: Vec<String> = evidence
        .verdicts()
        .iter()
        .filter(|verdict| verdict.is_avoided)
        .map(|verdict| verdict.part.engines().collect())
        .collect();
    names.sort();
    names.join(" ")
}

#[test]
fn blame_goes_to_the_pair_until_an_engine_fails_with_other_partners() {
    for (outcomes, expected) in [
        ("pa-", ""),
        ("pa- pa-", "pa"),
        ("pa- pa+ pa-", ""),
        ("pa? pa?", ""),
        ("pa? pa? pa?", "pa"),
        ("pa- pb-", "p"),
        ("pa- qa-", "a"),
        ("pa- pa- pb-", "p"),
        // The engine works with a third partner, until that fails too.
        ("pc+ pa- pb- pa-", "pa"),
        ("pc+ pa- pb- pc-", "p"),
        ("pe+ pa- pb- pc- pd-", "p"),
        // A success with one partner does not clear the pair with another.
        ("pa- pa- pb- pc+", "pa"),
        // The probes of a blamed engine say nothing about its partners.
        ("pa- pb- pc- qc-", "p"),
        ("pa! qb! pb! pa! qb! pb!", ""),
    ] {
        let evidence = play(outcomes, Instant::now());

        assert_eq!(avoided(&evidence), expected, "{outcomes}");
    }
}

#[test]
fn transfer_path_is_reported_but_stays_usable_if_its_requests_fail_everywhere() {
    let now = Instant::now();
    let evidence = play("pa! pa! pa! pa! pa!", now);

    assert_eq!(evidence.verdicts()[0].part, pair("pa"));
    assert!(evidence.is_usable(&pair("pa"), now));
}

#[test]
fn an_avoided_engine_gets_one_probe_for_all_its_partners() {
    let now = Instant::now();
    let after = |seconds| now + Duration::from_secs(seconds);
    let mut evidence = play("pa- pb-", now);

    assert!(!evidence.is_usable(&pair("pc"), after(9)));
    assert!(evidence.is_usable(&pair("qa"), after(9)));
    assert!(evidence.is_usable(&pair("pc"), after(10)));

    evidence.taken(&pair("pc"), after(10));
    assert!(!evidence.is_usable(&pair("pa"), after(29)));

    evidence.worked(&pair("pc"));
    assert!(evidence.is_usable(&pair("pa"), after(11)));
}

#[test]
fn path_failures_are_tracked_per_transfer_kind_and_per_peer_model() {
    let now = Instant::now();
    let model = |model: &str| BlamedPathPart::PeerModel {
        peer: "ohio".to_owned(),
        model: model.to_owned(),
    };
    let fetch = BlamedPathPart::Pair {
        kind: Fetch,
        from: 'p',
        to: 'a',
    };

    let mut evidence = play("pa- pa-", now);
    for _ in 0..2 {
        evidence.failed(&model("x"), PathFault::NoAnswer, Outcome::FailedAlone, now);
        evidence.worked(&model("y"));
    }

    assert!(evidence.is_usable(&fetch, now));
    assert!(evidence.is_usable(&model("y"), now));
    assert!(!evidence.is_usable(&model("x"), now));
}

#[test]
fn path_verdict_ends_when_its_engine_leaves_or_it_expires() {
    let now = Instant::now();
    let mut evidence = play("pa- pb- qc- qc-", now);
    assert_eq!(avoided(&evidence), "p qc");

    evidence.forget(|engine| engine == 'a');
    assert_eq!(avoided(&evidence), "qc");

    evidence.expire(now + REMEMBERED_FOR);
    assert!(!evidence.has_failures());
}
