//! Bodies that no client should send.

use anyhow::Result;
use bytes::Bytes;
use tokio::task::JoinSet;

use super::Statuses;
use crate::gateway::Client;
use crate::gateway::command::world::{EchoWorld, MODEL, raw, said, text};

pub(crate) struct Case {
    pub(crate) name: &'static str,
    body: Bytes,
    /// Statuses that it may be answered with.
    pub(crate) allowed: &'static [u16],
}

pub(crate) fn all() -> Vec<Case> {
    let lists = "[".repeat(100_000) + &"]".repeat(100_000);
    let objects = r#"{"a":"#.repeat(100_000) + "1" + &"}".repeat(100_000);
    let digits = "9".repeat(100_000);
    let long_name = "m".repeat(1 << 20);
    let chat = |extra: &str| format!(r#"{{"model":"{MODEL}","messages":[],{extra}}}"#);
    let said = |content: &str| said(content).to_string();
    let refused = vec![
        ("lists 100,000 deep", chat(&format!(r#""x":{lists}"#))),
        ("objects 100,000 deep", chat(&format!(r#""x":{objects}"#))),
        ("only brackets", "[".repeat(100_000)),
        ("a list", "[1,2,3]".to_owned()),
        ("a model that is a number", r#"{"model":7}"#.to_owned()),
        ("a model that is a list", r#"{"model":["m"]}"#.to_owned()),
        ("no model", r#"{"messages":[]}"#.to_owned()),
        ("cut short", chat(r#""x":"never ended"#)),
        ("two documents", chat(r#""x":1"#).repeat(2)),
        ("text, no JSON", "GET / HTTP/1.1\r\n\r\n".to_owned()),
    ];
    // The picker need not understand these bodies, and may leave them to the engine.
    let either = vec![
        (
            "messages that are a number",
            format!(r#"{{"model":"{MODEL}","messages":7}}"#),
        ),
        (
            "a number of 100,000 digits",
            chat(&format!(r#""max_tokens":{digits}"#)),
        ),
        ("a number beyond all", chat(r#""temperature":1e999999"#)),
        (
            "the model twice",
            format!(r#"{{"model":"a","model":"{MODEL}","messages":[]}}"#),
        ),
        (
            "a model of 1 MB",
            format!(r#"{{"model":"{long_name}","messages":[]}}"#),
        ),
    ];
    let passes = vec![
        ("escapes only", said(&"\u{1}".repeat(300_000))),
        ("200,000 tokens", said(&text(200_000, 1))),
        ("2 MB", said(&"word ".repeat(400_000))),
        ("12 MB", said(&"word ".repeat(2_400_000))),
    ];
    let too_long = vec![("20 MB", said(&"word ".repeat(4_000_000)))];
    let not_utf8 = Case {
        name: "invalid UTF-8",
        body: Bytes::from_static(b"{\"model\":\"m\xff\xfe\",\"messages\":[]}"),
        allowed: &[400],
    };
    let mut cases = vec![not_utf8];
    let by_status: [(&'static [u16], _); 4] = [
        (&[400], refused),
        (&[200, 400], either),
        (&[200], passes),
        (&[413], too_long),
    ];
    for (allowed, bodies) in by_status {
        cases.extend(bodies.into_iter().map(|(name, body)| Case {
            name,
            body: body.into(),
            allowed,
        }));
    }
    cases
}

impl Case {
    /// Sends the body several times concurrently.
    pub(crate) async fn send(&self, world: &EchoWorld) -> Result<Statuses> {
        let address = world.gateway.envoy.inference;
        let mut asking = JoinSet::new();
        let times = if self.body.len() > 1 << 20 { 4 } else { 8 };
        for _ in 0..times {
            let request = raw(self.body.clone());
            asking.spawn(async move { Client::once(address, request).await });
        }
        let mut statuses = Statuses::new();
        for answer in asking.join_all().await {
            let status = answer.map_or(0, |answer| answer.status.as_u16());
            *statuses.entry(status).or_default() += 1;
        }
        Ok(statuses)
    }
}
