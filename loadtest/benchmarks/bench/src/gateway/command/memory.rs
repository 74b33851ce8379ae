//! The memory of `kvatlas gateway`: per open stream, and after very many requests. A stream must take
//! less than 64 KiB, or 128 KiB with a long prompt or HTTP/2. Memory must not grow in the second half of
//! the requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use common_server::tls::crypto_provider;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use loadtest_testbed::{LIMIT, Port, ResidentMemory, Role, Server, Testbed, eventually};
use serde_json::json;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::Report;
use crate::gateway::command::world::{CHAT, HOST, echoes, said, text};
use crate::gateway::{
    Body, Client, EchoEngine, MakeRequest, Programs, SteadyLoad, post, start_gateway, with_header,
};
use crate::usage::open_files;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Answers that stream at the same time. Each takes two files here and two of the gateway.
    #[arg(long, default_value_t = 9_000)]
    streams: usize,
    /// Tokens of each of their prompts, about.
    #[arg(long, default_value_t = 1_000)]
    prompt_tokens: usize,
    /// Open each stream on an HTTP/2 connection of its own, with TLS. No requests follow.
    #[arg(long, conflicts_with_all = ["requests", "words"])]
    http2: bool,
    /// Requests after that.
    #[arg(long, default_value_t = 1_000_000)]
    requests: usize,
    /// Words of each of their prompts. Prompts of 64 bytes or more are indexed.
    #[arg(long, default_value_t = 0)]
    words: usize,
}

/// The most that an open stream may take, in bytes.
const STREAM_BYTES: u64 = 64 << 10;

/// A prompt of so many tokens or more fills the connection's read buffers, and may double [`STREAM_BYTES`].
const LONG_PROMPT_TOKENS: usize = 2_000;

/// The requests are reported in this many rows. Caches may still fill during the first half.
const PARTS: usize = 10;

/// The factor by which memory may grow in the second half, for allocator noise.
const GROWTH_MAX: f64 = 1.05;

const CONNECTIONS: usize = 16;

/// The duration of one round of requests.
const LOAD_TIME: Duration = Duration::from_secs(1);

const COLUMNS: &[&str] = &["after", "MiB", "files", "KiB per stream"];

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let engines = echoes(4).await?;
    let addresses: Vec<_> = engines.iter().map(EchoEngine::address).collect();
    let (gateway, tls) = if args.http2 {
        let (gateway, tls) = start_gateway_with_tls(programs, &addresses).await?;
        (gateway, Some(tls))
    } else {
        let gateway = start_gateway(&programs.kvatlas, &addresses, &[], &[]).await?;
        (gateway, None)
    };

    let mut report = Report::new("Memory of `kvatlas gateway`", COLUMNS);
    measure(&mut report, &gateway, "start", None)?;
    streams(args, &engines, &gateway, tls.as_ref(), &mut report).await?;
    if !args.http2 {
        requests(args, &gateway, &mut report).await?;
    }
    Ok(vec![report])
}

/// The connector trusts the gateway's certificate, and asks for HTTP/2.
async fn start_gateway_with_tls(
    programs: &Programs,
    engines: &[SocketAddr],
) -> Result<(Server, TlsConnector)> {
    let testbed = Testbed::new(&programs.kvatlas)?;
    let folder = testbed.folder();
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(folder.join("tls.crt"), made.cert.pem())?;
    std::fs::write(folder.join("tls.key"), made.signing_key.serialize_pem())?;

    let mut authorities = RootCertStore::empty();
    authorities.add(made.cert.der().clone())?;
    let mut config = ClientConfig::builder_with_provider(crypto_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(authorities)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tls = TlsConnector::from(Arc::new(config));

    let mut gateway = testbed.server("gateway", Role::Gateway).await?;
    gateway.set(json!({"gateway": {"certificates": folder}}));
    gateway.flags("--endpoint", engines).start().await?;

    eventually("an answer of the gateway", async || {
        let mut client = connect(&gateway, Some(&tls)).await?;
        let answer = client.ask(post(HOST, CHAT, &said("Hi"))).await?;
        Ok((answer.status == 200).then_some(()))
    })
    .await?;
    Ok((gateway, tls))
}

async fn connect(gateway: &Server, tls: Option<&TlsConnector>) -> Result<Client> {
    let address = gateway.address(Port::Listen);
    match tls {
        Some(tls) => Client::connect_http2(address, tls).await,
        None => Client::connect(address).await,
    }
}

/// Adds a row; gives the resident memory in bytes.
fn measure(
    report: &mut Report,
    gateway: &Server,
    after: &str,
    per_stream: Option<u64>,
) -> Result<u64> {
    let bytes = ResidentMemory::of(gateway.id()?)?.bytes;
    report.row([
        after.to_owned(),
        (bytes >> 20).to_string(),
        open_files(gateway.id()?)?.to_string(),
        per_stream.map_or_else(String::new, |bytes| (bytes >> 10).to_string()),
    ]);
    Ok(bytes)
}

/// Opens all streams, passes one event through each, and then ends them.
async fn streams(
    args: &Args,
    engines: &[EchoEngine],
    gateway: &Server,
    tls: Option<&TlsConnector>,
    report: &mut Report,
) -> Result<()> {
    let count = args.streams;
    let prompt = |number: usize| post(HOST, CHAT, &said(&text(args.prompt_tokens, number as u64)));
    if count == 0 {
        return Ok(());
    }

    // Serve the prompts first, so that their memory is not counted for the streams.
    let mut client = connect(gateway, tls).await?;
    for number in 0..count {
        let answer = client.ask(prompt(number)).await?;
        ensure!(answer.status == 200, "{}", answer.text());
    }
    let before = measure(report, gateway, &format!("{count} prompts"), None)?;
    let mut open = Vec::with_capacity(count);
    for number in 0..count {
        // An engine that held back all first events would count as stalled, and lose its streams.
        allow(engines, number, 1);
        let client = connect(gateway, tls).await?;
        let mut stream = HeldOpenResponse::open(client, number, prompt(number)).await?;
        let event = stream.next().await?;
        ensure!(event.is_some(), "a stream ended before its first event");
        open.push(stream);
    }

    let now = ResidentMemory::of(gateway.id()?)?.bytes;
    let each = now.saturating_sub(before) / count as u64;
    let after = format!("{count} streams open");
    measure(report, gateway, &after, Some(each))?;
    let bytes_max = if args.prompt_tokens < LONG_PROMPT_TOKENS && !args.http2 {
        STREAM_BYTES
    } else {
        2 * STREAM_BYTES
    };
    report.check(each < bytes_max, || {
        format!("a stream takes {each} bytes: at most {bytes_max}")
    });

    for (number, mut stream) in open.into_iter().enumerate() {
        allow(engines, number, 4);
        let mut rest = Vec::new();
        while let Some(data) = stream.next().await? {
            rest.extend_from_slice(&data);
        }
        ensure!(rest.ends_with(b"[DONE]\n\n"), "a stream ended early");
    }
    measure(report, gateway, "their ends", None)?;
    Ok(())
}

/// Lets the engine that has this stream send so many more parts.
fn allow(engines: &[EchoEngine], stream: usize, parts: usize) {
    for engine in engines {
        engine.allow(&stream.to_string(), parts);
    }
}

struct HeldOpenResponse {
    _client: Client,
    answer: Response<Incoming>,
}

impl HeldOpenResponse {
    async fn open(mut client: Client, number: usize, request: Request<Body>) -> Result<Self> {
        let request = with_header(request, "x-test", &number.to_string());
        let request = with_header(request, "x-echo", "sse=1");
        let answer = client.send(request).await;
        Ok(Self {
            answer: answer.with_context(|| format!("stream {number}"))?,
            _client: client,
        })
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        let frame = timeout(LIMIT, self.answer.body_mut().frame()).await;
        let Some(frame) = frame.context("a stream does not go on")? else {
            return Ok(None);
        };
        Ok(frame.context("a stream broke off")?.into_data().ok())
    }
}

async fn requests(args: &Args, gateway: &Server, report: &mut Report) -> Result<()> {
    let (count, words) = (args.requests, text(args.words, 0));
    if count == 0 {
        return Ok(());
    }
    let make: MakeRequest = Arc::new(move |number| {
        // Another beginning gives every block another key.
        let content = format!("{number} {}{words}", rand::random::<u64>());
        (post(HOST, CHAT, &said(&content)), None)
    });
    let (mut done, mut failed, mut half) = (0, 0, 0);
    for part in 1..=PARTS {
        while done < count * part / PARTS {
            let answers =
                SteadyLoad::run(gateway.address(Port::Listen), CONNECTIONS, LOAD_TIME, &make).await;
            ensure!(!answers.is_empty(), "nothing was answered");
            done += answers.len();
            failed += answers.iter().filter(|answer| answer.status != 200).count();
        }
        let bytes = measure(report, gateway, &format!("{done} requests"), None)?;
        if part == PARTS / 2 {
            half = bytes;
        }
        report.check(
            part < PARTS || bytes as f64 <= half as f64 * GROWTH_MAX,
            || format!("memory grew from {half} to {bytes} bytes in the second half"),
        );
    }
    report.check(failed == 0, || format!("{failed} requests failed"));
    Ok(())
}
