//! `kvatlas why`: the candidates, the choice and the outcome of a routed request. Every scorer
//! keeps the latest decisions of all pickers.
//!
//! An engine that has a name of its own in the pool appears under that name, as on the dashboard.
//! `--json` always has addresses.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use common_openai::truncated;
use proto_api::conversation_label;
use proto_api::v1::{ConsideredEndpoint, Decision, DecisionResult};
use router_decision::REPORT_INTERVAL;
use serde::{Deserialize, Serialize};

use crate::cli::WhyArgs;
use crate::engine_names::EngineNames;
use crate::table::{AttentionColumn, Table, ago, escaped, or_dash};

/// Decisions that the command lists.
const LISTED_MAX: usize = 20;

/// The latest decisions among which the beginning of an id is looked for. A scorer lists no more.
const SEARCHED_MAX: usize = 1000;

/// How long pickers may take to report a request that has just ended.
const REPORT_DELAY_MAX: Duration = REPORT_INTERVAL.saturating_add(Duration::from_millis(300));

#[derive(Debug, Serialize, Deserialize)]
struct Decisions {
    /// The newest first.
    decisions: Vec<Decision>,
}

impl Decisions {
    /// Whether the end of the newest request has been reported.
    fn has_ended(&self) -> bool {
        let newest = self.decisions.first();
        newest.is_some_and(|decision| decision.result.is_some())
    }

    /// Keeps the one request whose id has this beginning, which may end with an ellipsis.
    fn keep_request(&mut self, beginning: &str) -> Result<()> {
        let beginning = beginning.trim_end_matches(['…', '.']);
        self.decisions
            .retain(|decision| !beginning.is_empty() && decision.request_id.starts_with(beginning));

        let mut ids = self.decisions.iter().map(|decision| &decision.request_id);
        if let Some(first) = ids.next()
            && let Some(other) = ids.find(|id| *id != first)
        {
            bail!(
                "several requests begin with {}, such as {} and {}; give more of the id",
                escaped(beginning),
                escaped(first),
                escaped(other)
            );
        }

        self.decisions.truncate(LISTED_MAX);
        Ok(())
    }
}

/// Exits with status 1 if the scorer does not know the request.
#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the explanation is this command's output"
)]
pub(crate) async fn run(mut args: WhyArgs) -> Result<ExitCode> {
    let mut found = fetch_decisions(&args, LISTED_MAX).await?;
    if !found.has_ended() && args.request_id.is_some() {
        tokio::time::sleep(REPORT_DELAY_MAX).await;
        found = fetch_decisions(&args, LISTED_MAX).await?;
    }
    if found.decisions.is_empty()
        && let Some(beginning) = args.request_id.take()
    {
        found = fetch_decisions(&args, SEARCHED_MAX).await?;
        found.keep_request(&beginning)?;
        args.request_id = Some(beginning);
    }

    if !args.ask.json
        && !found.decisions.is_empty()
        && let Some(names) = EngineNames::fetch(&args.ask).await
    {
        for decision in &mut found.decisions {
            names.apply_to(decision);
        }
    }

    if args.ask.json {
        println!("{}", serde_json::to_string(&found)?);
    } else if args.request_id.is_some() {
        for decision in &found.decisions {
            print!("{}", explained(decision));
        }
    } else {
        print!("{}", as_table(&found.decisions));
    }

    if let Some(id) = &args.request_id
        && found.decisions.is_empty()
    {
        eprintln!(
            "kvatlas: no decision for request {}: its scheduler does not report to this scorer, it is more \
             than ten minutes old, or a filter leaves it out. The beginning of an id finds only the \
             latest {SEARCHED_MAX} requests; \
             `kvatlas why` without an id lists the latest",
            escaped(id)
        );
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

async fn fetch_decisions(args: &WhyArgs, limit: usize) -> Result<Decisions> {
    let mut url = format!("{}/v1/decisions?limit={limit}", args.ask.http_url());

    // A client's id for its conversation may be a secret, so only its label goes into the URL.
    let conversation = args.conversation.as_deref().map(conversation_label);
    for (parameter, value) in [
        ("request_id", &args.request_id),
        ("key", &args.key),
        ("tenant", &args.tenant),
        ("conversation", &conversation),
    ] {
        if let Some(value) = value {
            url += &format!("&{parameter}=");
            // Pickers report only the beginning of a long name.
            url.extend(form_urlencoded::byte_serialize(truncated(value).as_bytes()));
        }
    }

    match args.ask.get(&url).await? {
        (200, text) => {
            serde_json::from_str(&text).with_context(|| format!("the response from {url}"))
        }
        (404, _) => bail!("{url}: no decisions there; ask a scorer, or give this process --scorer"),
        (status, text) => bail!("{url}: {status}: {}", text.trim()),
    }
}

fn age(decision: &Decision) -> String {
    ago(Duration::from_millis(decision.decided_at_ms))
}

fn choice(decision: &Decision) -> Option<&ConsideredEndpoint> {
    decision.endpoints.first()
}

fn name(endpoint: &ConsideredEndpoint) -> String {
    match &endpoint.peer {
        Some(peer) => format!("peer {}", peer.name),
        None => endpoint.address.clone(),
    }
}

/// As the report counts them once the request has been answered, and until then as the picker does.
fn prompt_tokens(decision: &Decision) -> u32 {
    let counted = decision.tokens.map(|tokens| tokens.prompt);
    counted.unwrap_or(decision.prompt_tokens)
}

/// The prompt tokens that were predicted to be cached at the endpoint that got the request.
fn predicted(decision: &Decision) -> Option<u32> {
    if let Some(counted) = decision.tokens.filter(|tokens| tokens.estimated) {
        return counted.cached;
    }

    let by_index = decision
        .result
        .as_ref()
        .and_then(|result| result.predicted_tokens);
    let endpoint = decision.serving_endpoint().or_else(|| choice(decision));
    let held = endpoint.map(|endpoint| decision.tokens_held_by(endpoint, prompt_tokens(decision)));

    match by_index {
        Some(_) if decision.exact || decision.prefill.is_some() => by_index,
        // Without exact events, the index lacks what the picker remembers of the prompts that it has sent.
        Some(_) => by_index.max(held),
        None => Some(held?.saturating_add(decision.fetched_tokens)),
    }
}

/// As in the table of decisions, where `~` marks an estimate.
fn marked_prediction(decision: &Decision) -> Option<String> {
    let mark = if decision.exact { "" } else { "~" };
    Some(format!("{mark}{}", predicted(decision)?))
}

fn as_table(decisions: &[Decision]) -> String {
    let mut table = Table::new([
        "request",
        "decided",
        "picker",
        "model",
        "endpoint",
        "reason",
        "prompt",
        "predicted",
        "reported",
        "status",
        "key",
        "tenant",
        "conversation",
    ]);

    for decision in decisions {
        let result = decision.result.as_ref();
        table.row([
            decision.request_id.clone(),
            age(decision),
            decision.picker.clone(),
            decision.model.clone(),
            or_dash(choice(decision).map(name)),
            decision.reason.clone(),
            prompt_tokens(decision).to_string(),
            or_dash(marked_prediction(decision)),
            or_dash(result.and_then(|result| result.cached_tokens)),
            or_dash(result.and_then(outcome)),
            or_dash(decision.key.as_ref()),
            or_dash(decision.tenant.as_ref()),
            or_dash(decision.conversation.as_ref()),
        ]);
    }
    table.render()
}

/// The HTTP status. A stream has sent its status before it fails, so its end is added.
fn outcome(result: &DecisionResult) -> Option<String> {
    let status = result.status?;
    Some(match &result.refusal {
        Some(code) if status < 400 => format!("{status} {code}"),
        None if status < 400 && !result.complete => format!("{status} cancelled"),
        _ => status.to_string(),
    })
}

/// The whole story of one request, from its arrival to its end.
fn explained(decision: &Decision) -> String {
    let mut text = format!(
        "request {}, {}, picker {}, model {}",
        escaped(&decision.request_id),
        age(decision),
        escaped(&decision.picker),
        escaped(&decision.model),
    );

    let refusal = decision.result.as_ref().and_then(explain_refusal);
    if let Some(refusal) = &refusal
        && choice(decision).is_none()
    {
        return format!("{text}\n{}{refusal}", explain_requester(decision));
    }

    text += &format!(", {} tokens\n", prompt_tokens(decision));
    text += &explain_requester(decision);
    text += &explain_choice(decision);
    text += &explain_candidates(decision);

    text += &explain_answer(decision);
    text.extend(refusal);
    if let Some(micros) = decision
        .result
        .as_ref()
        .and_then(|result| result.duration_us)
    {
        text += &format!("it took {:.3} s\n", micros as f64 / 1e6);
    }

    for line in decision
        .causes
        .iter()
        .flat_map(scorer_analytics::causes_in_words)
    {
        text += &format!("{}\n", escaped(&line));
    }
    text
}

/// One line with what is known of the request's origin, or nothing.
fn explain_requester(decision: &Decision) -> String {
    let mut parts = Vec::new();
    for (attribute, name) in [
        ("key", &decision.key),
        ("tenant", &decision.tenant),
        ("conversation", &decision.conversation),
    ] {
        if let Some(name) = name {
            parts.push(format!("{attribute} {}", escaped(name)));
        }
    }

    if parts.is_empty() {
        return String::new();
    }
    format!("from {}\n", parts.join(", "))
}

fn explain_choice(decision: &Decision) -> String {
    let reason = match decision.reason.as_str() {
        "prefix" => "it has more of the prompt cached than another engine",
        "load" if decision.is_reported => "no engine has more of the prompt cached",
        "spill" if decision.is_reported => "another engine has more of the prompt cached",
        "load" => "it has the lowest cost, and no engine has more of the prompt cached",
        "spill" => "another engine has more of the prompt cached, but a higher cost",
        "only" => "there is no other candidate",
        other => other,
    };
    // Another scheduler need not name its candidates.
    let among = match decision.eligible {
        0 => String::new(),
        eligible => format!(", one of {eligible}"),
    };
    let mut text = format!(
        "sent to {}{among}: {}\n",
        escaped(&or_dash(choice(decision).map(name))),
        escaped(reason),
    );

    if let Some(micros) = decision.queue_us {
        text += &format!("it waited {:.3} s in the queue\n", micros as f64 / 1e6);
    }
    if let Some(prefill) = &decision.prefill {
        text += &format!("its prefill was assigned to {}\n", escaped(prefill));
    }
    if let Some(p2p_source) = &decision.source {
        let reported = decision
            .result
            .as_ref()
            .and_then(|result| result.fetched_tokens);
        text += &format!(
            "fetched from {}: {} tokens predicted, {} reported\n",
            escaped(p2p_source),
            decision.fetched_tokens,
            or_dash(reported)
        );
    }
    if let Some(fallback) = &decision.fallback {
        text += &format!(
            "the prompt's tokens were not compared: {}\n",
            escaped(fallback)
        );
    }
    text
}

/// A table of the candidates with the terms of their costs.
fn cost_table(decision: &Decision, attention: &AttentionColumn) -> String {
    let mut table = Table::new([
        "endpoint",
        "cached",
        attention.heading(),
        "cost",
        "wait",
        "compute",
        "decode",
        "displace",
        "requests",
        "waiting",
        "running",
    ]);
    let seconds = |seconds: f32| format!("{seconds:.3}");
    for endpoint in &decision.endpoints {
        table.row([
            name(endpoint),
            endpoint.cached_tokens.to_string(),
            attention.cell(endpoint.attention_only_tokens),
            seconds(endpoint.wait + endpoint.compute + endpoint.decode + endpoint.displace),
            seconds(endpoint.wait),
            seconds(endpoint.compute),
            seconds(endpoint.decode),
            seconds(endpoint.displace),
            endpoint.requests.to_string(),
            or_dash(endpoint.waiting),
            or_dash(endpoint.running),
        ]);
    }
    table.render()
}

/// Another scheduler reports neither its costs nor the load.
fn match_table(decision: &Decision, attention: &AttentionColumn) -> String {
    let mut table = Table::new(["endpoint", "cached", attention.heading()]);
    for endpoint in &decision.endpoints {
        table.row([
            name(endpoint),
            endpoint.cached_tokens.to_string(),
            attention.cell(endpoint.attention_only_tokens),
        ]);
    }
    table.render()
}

fn explain_candidates(decision: &Decision) -> String {
    let endpoints = decision.endpoints.iter();
    let attention = AttentionColumn::of(endpoints.map(|endpoint| endpoint.attention_only_tokens));
    let table = if decision.is_reported {
        match_table(decision, &attention)
    } else {
        cost_table(decision, &attention)
    };
    let mut text = table + attention.legend();

    let assumed = decision.prompt_tokens;
    let counted = prompt_tokens(decision);
    if assumed != counted {
        text += &format!("the table is for the {assumed} prompt tokens that the picker assumed\n");
    }

    if let Some(peer) = choice(decision).and_then(|endpoint| endpoint.peer.as_ref()) {
        text += &format!(
            "{:.3} s of its wait are network delay; `kvatlas why` in {} names the engine\n",
            peer.delay,
            escaped(&peer.name)
        );
    }
    text
}

fn explain_answer(decision: &Decision) -> String {
    let Some(result) = &decision.result else {
        return "its response has not ended, or its end was not reported\n".to_owned();
    };
    if result.refusal.is_some() && result.status >= Some(400) {
        return format!("{} was tried last\n", escaped(&result.served_by));
    }

    let basis = if decision.exact {
        "predicted"
    } else {
        "estimated"
    };
    let mut text = format!(
        "answered by {} with status {}{}; cached tokens: {} {basis}, {} reported\n",
        escaped(&result.served_by),
        or_dash(result.status),
        if result.complete { "" } else { ", broken off" },
        or_dash(predicted(decision)),
        or_dash(result.cached_tokens),
    );

    let assumed = decision
        .serving_endpoint()
        .map(|endpoint| endpoint.cached_tokens);
    if decision.exact && decision.prefill.is_none() && assumed > predicted(decision) {
        text += "the column `cached` also counts prompts that had just been sent there; \
                 the prediction counts only KV events\n";
    }

    let is_counted = decision.tokens.is_none_or(|tokens| tokens.reported);
    if result.cached_tokens.is_some() && !is_counted {
        text +=
            "the reported hit does not count, because it includes the request's own first sample\n";
    }
    text
}

fn explain_refusal(result: &DecisionResult) -> Option<String> {
    let code = escaped(result.refusal.as_ref()?);
    Some(match result.status {
        Some(..400) => format!("its response failed: {code}\n"),
        status => format!("rejected with status {}: {code}\n", or_dash(status)),
    })
}

#[cfg(test)]
mod tests {
    use proto_api::v1::Causes;

    use super::*;

    #[test]
    fn decision_has_ended_only_once_it_has_a_result() {
        let mut found = Decisions {
            decisions: vec![Decision::default()],
        };
        assert!(!found.has_ended());
        found.decisions[0].result = Some(Default::default());
        assert!(found.has_ended());
    }

    #[test]
    fn why_shows_queue_time_and_prefill_endpoint_only_if_present() {
        let lines = "it waited 7.310 s in the queue\nits prefill was assigned to 10.0.0.3:8000\n";
        let text = explained(&Decision {
            queue_us: Some(7_309_782),
            prefill: Some("10.0.0.3:8000".to_owned()),
            ..Default::default()
        });
        assert_eq!(text.matches(lines).count(), 1, "{text}");
        assert_eq!(text.replace(lines, ""), explained(&Decision::default()));
    }

    #[test]
    fn why_shows_attention_blocks_only_if_an_engine_has_some_beyond_its_hit() {
        let text_with = |attention_only_tokens| {
            let holder = ConsideredEndpoint {
                address: "holder".to_owned(),
                attention_only_tokens,
                ..Default::default()
            };
            explained(&Decision {
                endpoints: vec![holder, ConsideredEndpoint::default()],
                ..Default::default()
            })
        };

        let text = text_with(4224);
        for words in [
            "cached  attention",
            "holder         0       4224",
            "nearly cached",
        ] {
            assert!(text.contains(words), "{text}");
        }
        assert!(!text_with(0).contains("attention"));
    }

    #[test]
    fn why_lists_miss_causes_largest_first_and_names_a_refusal() {
        let causes = Causes {
            new: 7,
            evicted: 900,
            changed: 80,
            unused_ms: Some(300_000),
            changed_at: Some("tool 3".to_owned()),
            ..Default::default()
        };

        let text = explained(&Decision {
            causes: Some(causes),
            ..Default::default()
        });
        let lines = "900 tokens computed: evicted, last used 5 min before\n\
            80 tokens computed: changed by the client, at tool 3\n7 tokens computed: new\n";
        assert!(text.ends_with(lines), "{text}");

        let result = DecisionResult {
            status: Some(503),
            refusal: Some("no_endpoint".to_owned()),
            ..Default::default()
        };
        let text = explained(&Decision {
            result: Some(result),
            ..Default::default()
        });
        assert!(
            text.ends_with("model \nrejected with status 503: no_endpoint\n"),
            "{text}"
        );
    }

    #[test]
    fn why_predicts_from_sent_prompts_unless_events_are_exact() {
        let mut decision = Decision {
            prompt_tokens: 900,
            endpoints: vec![Default::default()],
            result: Some(DecisionResult {
                predicted_tokens: Some(0),
                ..Default::default()
            }),
            ..Default::default()
        };
        decision.endpoints[0].cached_tokens = 794;
        assert_eq!(predicted(&decision), Some(794));
        assert!(!explained(&decision).contains("had just been sent"));

        decision.exact = true;
        assert_eq!(predicted(&decision), Some(0));
        assert!(explained(&decision).contains("had just been sent"));
    }

    #[test]
    fn why_notes_the_assumed_prompt_length_if_the_engine_counted_another() {
        let line = "the table is for the 2000 prompt tokens that the picker assumed\n";

        for (counted, has_line) in [(500, true), (2_000, false)] {
            let mut decision = Decision {
                prompt_tokens: 2_000,
                endpoints: vec![ConsideredEndpoint::default()],
                result: Some(DecisionResult {
                    status: Some(200),
                    prompt_tokens: Some(counted),
                    ..Default::default()
                }),
                ..Default::default()
            };
            decision.tokens = decision.count_tokens();

            let text = explained(&decision);
            assert!(text.contains(&format!(", {counted} tokens\n")), "{text}");
            assert_eq!(text.contains(line), has_line, "{text}");
        }
    }

    #[test]
    fn why_distinguishes_estimated_from_predicted_tokens() {
        for (exact, in_words, in_table) in [
            (true, "64 predicted", " 64"),
            (false, "64 estimated", "~64"),
        ] {
            let decision = Decision {
                exact,
                result: Some(DecisionResult {
                    predicted_tokens: Some(64),
                    ..Default::default()
                }),
                ..Default::default()
            };

            assert!(explained(&decision).contains(in_words));
            assert!(as_table(&[decision]).contains(in_table));
        }
    }

    #[test]
    fn why_distinguishes_a_broken_response_from_a_rejection() {
        let said = |status| {
            let text = explained(&Decision {
                endpoints: vec![ConsideredEndpoint::default()],
                result: Some(DecisionResult {
                    status: Some(status),
                    refusal: Some("engine_failed".to_owned()),
                    ..Default::default()
                }),
                ..Default::default()
            });
            (text.contains("answered by"), text.contains("rejected"))
        };
        assert_eq!([said(200), said(502)], [(true, false), (false, true)]);
    }

    #[test]
    fn why_table_marks_cancelled_and_failed_streams() {
        for (refusal, complete, shown) in [
            (None, true, "200  "),
            (None, false, "200 cancelled"),
            (Some("engine_failed"), false, "200 engine_failed"),
        ] {
            let result = DecisionResult {
                status: Some(200),
                refusal: refusal.map(str::to_owned),
                complete,
                ..Default::default()
            };

            let table = as_table(&[Decision {
                result: Some(result),
                ..Default::default()
            }]);

            assert!(table.contains(shown), "{table}");
        }
    }

    #[test]
    fn why_escapes_client_supplied_text() {
        let decision = Decision {
            request_id: "\u{1b}[2J".to_owned(),
            model: "a\nb".to_owned(),
            tenant: Some("\u{1b}[2J".to_owned()),
            endpoints: vec![ConsideredEndpoint {
                address: "10.0.0.1:8000".to_owned(),
                cached_tokens: 64,
                wait: 0.5,
                compute: 0.25,
                decode: 0.125,
                ..Default::default()
            }],
            ..Default::default()
        };

        let text = explained(&decision) + &as_table(&[decision]);
        assert!(!text.contains('\u{1b}') && !text.contains("a\nb"), "{text}");
        assert!(
            text.contains("10.0.0.1:8000      64  0.875  0.500"),
            "{text}"
        );
    }

    #[test]
    fn request_id_prefix_must_be_unambiguous() {
        let found = |beginning: &str| {
            let decisions = ["3f9a01", "3f9a01", "3f7c02"].map(|id| Decision {
                request_id: id.to_owned(),
                ..Default::default()
            });
            let mut found = Decisions {
                decisions: decisions.into(),
            };
            found.keep_request(beginning).ok()?;
            Some(found.decisions.len())
        };

        assert_eq!(
            ["3f9", "3f7…", "9a", "3f"].map(found),
            [Some(2), Some(1), Some(0), None]
        );
    }
}
