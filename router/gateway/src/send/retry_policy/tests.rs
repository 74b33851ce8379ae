use super::*;

const CHAT: RequestRetryConstraints = RequestRetryConstraints {
    names_model: true,
    names_rank: false,
    is_single_use: false,
    reached_elsewhere: 0,
};

/// `X` and `Y` are two addresses of one peer, and `Z` is another peer.
impl Destination for char {
    fn cluster(&self) -> Option<&str> {
        match self {
            'X' | 'Y' => Some("ohio"),
            'Z' => Some("tokyo"),
            _ => None,
        }
    }
}

/// `a` is an engine, `a=p` SGLang's pair, and `a<p` vLLM's. A path that ends in `!` is avoided.
fn candidate(word: &str) -> (AttemptPath<char>, PathHealthRating) {
    let letters = Vec::from_iter(word.chars());
    let kv_source = match letters.get(1) {
        Some('=') => Some((KvSourceKind::NeededPrefill, letters[2])),
        Some('<') => Some((KvSourceKind::Prefill, letters[2])),
        _ => None,
    };
    let path_status = if word.ends_with('!') {
        PathHealthRating::Avoided
    } else {
        PathHealthRating::Good
    };

    let engine = letters[0];
    (AttemptPath { engine, kv_source }, path_status)
}

/// A result may begin with `kv_source:` or `both:`. A status may be followed by `key` for the gateway's
/// key, by `busy`, by `proxy`, or by `/` and the engines that a peer has reached.
fn report(word: &str, current: &AttemptPlan<char>) -> AttemptReport {
    let (side, word) = match word.split_once(':') {
        Some(("kv_source", rest)) => (PathSide::KvSource, rest),
        Some((_, rest)) => (PathSide::Both, rest),
        None => (PathSide::Engine, word),
    };
    let origin = match current.path.engine.cluster() {
        None => ReplyOrigin::Engine,
        Some(_) if word.contains("proxy") => ReplyOrigin::Proxy,
        Some(_) => ReplyOrigin::Peer {
            reached: word
                .split_once('/')
                .map(|(_, count)| count.parse().unwrap()),
        },
    };

    let result = match word {
        "unreachable" => Err(Failure::Unreachable),
        "cut" => Err(Failure::Cut),
        "dead" => Err(Failure::Dead),
        "timeout" => Err(Failure::TimedOut),
        "silent" => Err(Failure::Silent(Duration::from_secs(1))),
        "withdrawn" => Err(Failure::TransferWithdrawn),
        _ => Ok(ReplySummary {
            status: word[..3].parse().unwrap(),
            is_busy: word.starts_with("429") || word.contains("busy"),
            had_gateway_key: word.contains("key"),
            origin,
        }),
    };
    AttemptReport {
        side,
        named_rank: current.names_rank && side == PathSide::Engine,
        result,
    }
}

/// Returns each attempt with its verdict, and then what the client gets.
fn play(request: RequestRetryConstraints, candidates: &str, results: &str) -> String {
    let candidates = || candidates.split(' ').map(candidate);
    let mut retry_policy = RetryPolicy::new(request, Some('a'));
    let mut next_path = retry_policy.choose(candidates());
    let mut seen = Vec::new();
    let mut kept = "";

    for word in results.split(' ') {
        let current = retry_policy.begin(next_path.expect("an attempt too many"));
        let rank = if current.names_rank { "+rank" } else { "" };
        seen.push(String::from_iter(current.path.parts()) + rank);

        let step = retry_policy.on(&current.path, report(word, &current));
        if step.keeps_answer {
            kept = word;
        }
        match step.verdict {
            AttemptHealthVerdict::Open | BLAMELESS => {}
            AttemptHealthVerdict::Ended(outcome) => seen.push(format!("{outcome:?}")),
            AttemptHealthVerdict::Suspect => seen.push("Suspect".to_owned()),
            AttemptHealthVerdict::PathSuspect(_) => seen.push("PathSuspect".to_owned()),
        }

        next_path = match step.next {
            RetryAction::RepeatWithoutRank => Some(current.path),
            RetryAction::RepeatWithoutKvSource => Some(AttemptPath::plain(current.path.engine)),
            RetryAction::OtherPath | RetryAction::BetterEngine(_) => {
                retry_policy.choose(candidates())
            }
            RetryAction::End => None,
        };
    }

    assert_eq!(next_path, None, "{results}");
    match retry_policy.refusal() {
        Some(refusal) => format!("{} -> {refusal:?}", seen.join(" ")),
        None => format!("{} -> {kept}", seen.join(" ")),
    }
}

fn check(request: RequestRetryConstraints, table: &[(&str, &str, &str)]) {
    for (candidates, results, expected) in table {
        assert_eq!(play(request, candidates, results), *expected, "{results}");
    }
}

#[test]
#[rustfmt::skip]
fn retry_excludes_engines_that_have_failed() {
    check(CHAT, &[
        ("a b", "200", "a -> 200"),
        ("a b", "403", "a -> 403"),
        ("a b", "401", "a -> 401"),
        ("a b", "401key 200", "a Suspect b -> 200"),
        ("a b", "429 503busy", "a Busy b Busy -> 503busy"),
        ("a b", "404 200", "a b -> 200"),
        ("a b! c", "503 503 200", "a Suspect c Suspect b -> 200"),
        ("a b c d", "500 cut timeout", "a Suspect b Suspect c Abandoned -> 500"),
        ("a b c d", "cut cut cut", "a Suspect b Suspect c Suspect -> NoAnswer"),
        ("a b", "unreachable unreachable", "a Unreachable b Unreachable -> NoneReached"),
        ("a b", "silent", "a Abandoned -> Silent(1s)"),
    ]);
}

#[test]
#[rustfmt::skip]
fn engine_whose_connection_has_died_is_tried_last_and_only_once_more() {
    check(CHAT, &[
        ("a b", "dead 200", "a Suspect b -> 200"),
        ("a b", "dead 503 200", "a Suspect b Suspect a -> 200"),
        ("a b!", "dead 200", "a Suspect a -> 200"),
        ("a", "dead dead", "a Suspect a Suspect -> NoAnswer"),
        ("a<p a b", "dead 200", "ap Suspect b -> 200"),
    ]);
}

#[test]
#[rustfmt::skip]
fn retry_rules_depend_on_the_kind_of_request_and_earlier_attempts() {
    check(RequestRetryConstraints::default(), &[
        ("a b", "404", "a -> 404"),
        ("a b", "500", "a -> 500"),
        ("a b", "503 200", "a Suspect b -> 200"),
    ]);

    check(RequestRetryConstraints { names_rank: true, ..CHAT }, &[
        ("a b", "422 200", "a+rank a -> 200"),
        ("a b c", "400 500 500 200", "a+rank a Suspect b Suspect c -> 200"),
        ("a b", "429 422", "a+rank Busy b -> 422"),
    ]);

    check(RequestRetryConstraints { names_rank: true, is_single_use: true, ..CHAT }, &[
        ("a b", "503", "a Suspect -> 503"),
        ("a b", "unreachable 200", "a Unreachable b -> 200"),
    ]);

    check(RequestRetryConstraints { reached_elsewhere: 9, ..CHAT }, &[
        ("a b", "cut", "a Suspect -> NoAnswer"),
        ("a<p a<q a b", "kv_source:500 500", "ap Suspect a Suspect -> 500"),
    ]);
}

#[test]
#[rustfmt::skip]
fn peer_cluster_is_tried_once_and_shares_the_retry_budget() {
    check(CHAT, &[
        ("X Y a", "429/1 200", "X a -> 200"),
        ("X Y", "429/1", "X -> 429/1"),
        ("X Y", "unreachable 200/1", "X Unreachable Y -> 200/1"),
        ("X Y a", "502proxy 200", "X Suspect a -> 200"),
        ("X a b", "500/1 500 200", "X PathSuspect a Suspect b -> 200"),
        ("X a b", "500/2 500", "X PathSuspect a Suspect -> 500"),
        ("X Z a", "500/2 200", "X PathSuspect a -> 200"),
        ("X a", "422/1", "X -> 422/1"),
    ]);
}

#[test]
#[rustfmt::skip]
fn refusal_by_a_peers_own_limits_is_retried_elsewhere() {
    check(CHAT, &[
        ("X a b c", "413/0 500 500 200", "X a Suspect b Suspect c -> 200"),
        ("X a", "403 200", "X a -> 200"),
        ("X a", "413proxy 200", "X a -> 200"),
        ("X a", "400/0 200", "X a -> 200"),
        ("a X", "429 413/0", "a Busy X -> 429"),
        ("X", "413/0", "X -> 413/0"),
        ("X", "401key/0", "X PathSuspect -> PeerRefusesKey"),
        ("X", "401/0", "X -> 401/0"),
    ]);
}

#[test]
#[rustfmt::skip]
fn sglang_retry_replaces_the_suspect_engines_of_the_pair() {
    const ALL: &str = "a=p a=q b=p b=q";

    check(CHAT, &[
        (ALL, "500 200", "ap PathSuspect bq -> 200"),
        (ALL, "both:timeout 200", "ap PathSuspect bq -> 200"),
        (ALL, "kv_source:unreachable 200", "ap Unreachable aq -> 200"),
        (ALL, "429 200", "ap Busy bp -> 200"),
        (ALL, "kv_source:500 500 200", "ap PathSuspect bq PathSuspect aq -> 200"),
        (ALL, "500 kv_source:500 200", "ap PathSuspect bq PathSuspect bp -> 200"),
        ("a=p", "kv_source:400", "ap -> kv_source:400"),
        (ALL, "kv_source:404 200", "ap aq -> 200"),
        ("a=p a=q", "500 200", "ap PathSuspect aq -> 200"),
        ("a=p a=q! b=p b=q!", "500 200", "ap PathSuspect bp -> 200"),
        ("a=p b=p", "kv_source:cut", "ap Suspect -> NoPrefill"),
        ("a=p b=p X", "kv_source:cut 200/1", "ap Suspect X -> 200/1"),
    ]);
}

#[test]
#[rustfmt::skip]
fn vllm_gets_the_plain_body_after_a_failed_transfer() {
    const ALL: &str = "a<p a<q a<r a b c";
    check(CHAT, &[
        (ALL, "500 200", "ap PathSuspect a -> 200"),
        (ALL, "withdrawn 200", "ap a -> 200"),
        (ALL, "503 200", "ap Suspect b -> 200"),
        (ALL, "cut unreachable cut cut", "ap PathSuspect a Unreachable b Suspect c Suspect -> NoAnswer"),
        (ALL, "kv_source:400 200", "ap a -> 200"),
        (ALL, "kv_source:429 200", "ap Busy aq -> 200"),
        (ALL, "kv_source:cut kv_source:cut cut", "ap Suspect aq Suspect a Suspect -> NoAnswer"),
    ]);
}
