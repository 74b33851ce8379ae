//! Endpoints that compute new prompts one after the other. Requests wait no longer than with
//! simpler rules, whoever else sends requests there.

use std::time::Duration;

use pool_load::{InFlightLoad, Load, Policy};
use router_cost::{Candidate, SelectionRequest, select, share_of_others};

const ENDPOINTS: usize = 8;
const REQUESTS: usize = 10_000;
/// Tokens of a prompt per second: more than the policy expects.
const PREFILL_RATE: f64 = 14_000.0;
const REPLY_SECONDS: f64 = 5.0;
const SCRAPE_SECONDS: f64 = 0.2;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Rule {
    Cost,
    /// As if no other picker sent requests.
    CostAlone,
    RoundRobin,
    Chance,
}

/// A request, with the times at which it was sent, got its first token and ended.
struct Sent {
    picker: usize,
    sent: f64,
    first_token: f64,
    end: f64,
}

/// What one picker knows of an endpoint whose load was sampled some time ago.
fn candidate(requests: &[Sent], picker: usize, tokens: u32, now: f64) -> Candidate {
    let sampled = (now / SCRAPE_SECONDS).floor() * SCRAPE_SECONDS;
    let count = |of: &dyn Fn(&Sent) -> bool| {
        let count = requests.iter().filter(|request| of(request)).count();
        u32::try_from(count).unwrap()
    };
    let is_there = |request: &Sent, at: f64| request.sent <= at && at < request.end;
    let is_own = |request: &Sent| request.picker == picker;
    let in_engine = count(&|r| is_there(r, sampled));
    let waiting = count(&|r| is_there(r, sampled) && r.first_token > sampled).saturating_sub(1);

    let own = || requests.iter().filter(|request| is_own(request));
    let pending = || own().filter(|request| request.first_token > now);
    let first_sent = pending().map(|r| r.sent).fold(f64::INFINITY, f64::min);
    let answered = own().map(|r| r.first_token).filter(|at| *at <= now);
    let computes_since = answered.fold(first_sent, f64::max).min(now);
    Candidate {
        load: Some(Load {
            waiting,
            running: in_engine - waiting,
            ..Load::default()
        }),
        in_flight: InFlightLoad {
            requests: count(&|r| is_own(r) && is_there(r, now)),
            context_tokens: u64::from(count(&|r| is_own(r) && is_there(r, now)) * tokens),
            prefill_work: pending().count() as u64 * u64::from(tokens),
            prefill_time: Duration::from_secs_f64(now - computes_since),
            at_scrape: count(&|r| is_own(r) && is_there(r, sampled)),
            ..InFlightLoad::default()
        },
        ..Candidate::default()
    }
}

/// Seconds until a prompt's turn, on average.
fn mean_wait(rule: Rule, pickers: usize, tokens: u32, requests_per_second: f64) -> f64 {
    let mut state = 7u64;
    let mut uniform = || {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (state >> 11) as f64 / (1u64 << 53) as f64
    };
    let mut endpoints: Vec<Vec<Sent>> = (0..ENDPOINTS).map(|_| Vec::new()).collect();
    let (mut now, mut waited) = (0.0, 0.0);
    for request in 0..REQUESTS {
        now -= (1.0 - uniform()).ln() / requests_per_second;
        let picker = request % pickers;
        let chance = uniform();
        let at = match rule {
            Rule::RoundRobin => request % ENDPOINTS,
            Rule::Chance => (chance * ENDPOINTS as f64) as usize,
            Rule::Cost | Rule::CostAlone => {
                let known = endpoints.iter();
                let known = known.map(|sent| candidate(sent, picker, tokens, now));
                let candidates: Vec<_> = known.collect();
                let request = SelectionRequest {
                    prompt_tokens: tokens,
                    priority: 0,
                    seed: chance.to_bits(),
                    choices: 1,
                    others: match rule {
                        Rule::Cost => share_of_others(&candidates),
                        _ => 0.0,
                    },
                };
                select(&Policy::default(), &request, &candidates)
                    .unwrap()
                    .ranked[0]
            }
        };
        let sent = &mut endpoints[at];
        let begin = sent.last().map_or(now, |last| last.first_token.max(now));
        let first_token = begin + f64::from(tokens) / PREFILL_RATE;
        waited += begin - now;
        sent.retain(|request| request.end > now - SCRAPE_SECONDS);
        sent.push(Sent {
            picker,
            sent: now,
            first_token,
            end: first_token + REPLY_SECONDS,
        });
    }
    waited / REQUESTS as f64
}

#[test]
fn mean_wait_of_new_prompts_is_at_most_10_percent_above_round_robin() {
    // 85 % of what the endpoints can compute.
    let wait = |rule| mean_wait(rule, 1, 4_000, 0.85 * 8.0 * 3.5);
    let [ours, in_turn, chance] = [Rule::Cost, Rule::RoundRobin, Rule::Chance].map(wait);
    assert!(ours < 1.1 * in_turn, "{ours} {in_turn}");
    assert!(ours < 0.5 * chance, "{ours} {chance}");
}

#[test]
fn pickers_with_the_same_stale_metrics_do_no_worse_than_random() {
    let wait = |rule| mean_wait(rule, 8, 1_200, 25.0);
    let [ours, alone, chance] = [Rule::Cost, Rule::CostAlone, Rule::Chance].map(wait);
    assert!(ours < 1.1 * chance, "{ours} {chance}");
    assert!(alone > 1.5 * chance, "{alone} {chance}");
}
