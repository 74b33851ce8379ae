//! Measures `Score` calls per CPU second, by how many engines or ranks have the prefix cached. The
//! baselines are Dynamo's indexer and a server that does no work.
//!
//! All indexes get the same events. Their answers are compared with what the engines hold before
//! anything is timed.
//!
//! Two callers repeat the prompts. The 10,000 holders are 1,000 engines with ten ranks, because
//! Dynamo's indexer needs two threads for each engine. `--engines 10000` measures single ranks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use loadtest_engines::{BLOCK_SIZE, Engine, local_hashes};
use loadtest_testbed::{Port, Server, Testbed, eventually, free_port, loopback};
use prost::Message as _;
use proto_api::v1::score_request::Input;
use proto_api::v1::{BlockKeys, ScoreRequest, TokenIds, block_keys};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::callers::{Api, Callers};
use super::client::{Requests, ScoreGrpcConnection, by_hashes, by_tokens};
use super::holders::Holders;
use crate::Report;
use crate::baseline::BaselineServer;
use crate::chat_texts::ChatTextGenerator;
use crate::gateway::TOKENIZER;
use crate::measure::{NamedSubject, measure, parse_seconds};
use crate::publishers::MODEL;
use crate::store::{Deployment, StoreUnderTest};
use crate::usage::machine;

const CHATS: usize = 8;
const BEST_HOLDERS: u32 = 16;

const DEFAULT: &str = "default";
const BEST: &str = "best_holders";
const OTHER_RELEASE: &str = "other release";
const DYNAMO: &str = "Dynamo";
const NO_WORK: &str = "no work";
const SIDES: [&str; 5] = [DEFAULT, BEST, OTHER_RELEASE, DYNAMO, NO_WORK];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Engines or ranks that hold the system prompt; each number is measured.
    #[arg(long, value_delimiter = ',', default_values_t = [100, 1_000, 10_000])]
    holders: Vec<usize>,
    /// The most engines. Further holders are further ranks, and each has a row in an answer.
    /// Dynamo's indexer needs two threads for each engine.
    #[arg(long, default_value_t = 1_000)]
    engines: usize,
    /// A Python with the package ai-dynamo-runtime.
    #[arg(long, value_name = "PYTHON")]
    dynamo: Option<PathBuf>,
    /// Another kvatlas binary, which gets the default calls too.
    #[arg(long)]
    other_release: Option<PathBuf>,
    /// A folder with a model's tokenizer and chat template.
    #[arg(long, default_value = TOKENIZER, hide_default_value = true)]
    tokenizer: PathBuf,
    /// The bytes of a chat. A quarter is the system prompt.
    #[arg(long, default_value_t = 28_000)]
    chat_bytes: usize,
    /// Callers at a time.
    #[arg(long, default_value_t = 2)]
    callers: usize,
    /// Seconds of every row.
    #[arg(long, default_value = "3", value_parser = parse_seconds)]
    seconds: Duration,
}

#[derive(Clone, Copy)]
enum ScoreCallFormat {
    Keys,
    Tokens,
    Chat,
    Json,
    QueryByHash,
    Query,
}

const FORMS: [(&str, ScoreCallFormat); 6] = [
    ("gRPC keys", ScoreCallFormat::Keys),
    ("gRPC tokens", ScoreCallFormat::Tokens),
    ("gRPC chat", ScoreCallFormat::Chat),
    ("/v1/score tokens", ScoreCallFormat::Json),
    ("/query_by_hash", ScoreCallFormat::QueryByHash),
    ("/query", ScoreCallFormat::Query),
];

pub(super) struct PreparedChats {
    pub(super) bodies: Vec<Bytes>,
    pub(super) tokens: Vec<Vec<u32>>,
}

/// Each side has a process of its own.
struct ComparedServers {
    kvatlas: Vec<(&'static str, Deployment)>,
    dynamo: Option<Server>,
    echo: Server,
}

pub(crate) async fn run(args: &Args, program: &Path) -> Result<Vec<Report>> {
    let chats = PreparedChats::new(&args.tokenizer, args.chat_bytes, program).await?;
    let title = format!(
        "Calls per CPU second, prompts of {} tokens ({})",
        chats.tokens[0].len(),
        machine()
    );
    let mut report = Report::new(title, &[&["holders", "request"][..], &SIDES].concat());

    for &count in &args.holders {
        let holders = Holders::new(count, args.engines, &chats.tokens)?;
        let servers = ComparedServers::start(args, program).await?;

        let mut connections = Vec::new();
        for (name, kvatlas) in &servers.kvatlas {
            let http = kvatlas.scorer().address(Port::Http);
            connections.push(
                holders
                    .publish_to_kvatlas(&kvatlas.events, http)
                    .await
                    .context(*name)?,
            );
            chats.verify(kvatlas, &holders).await.context(*name)?;
        }
        if let Some(dynamo) = &servers.dynamo {
            connections.push(
                holders
                    .publish_to_dynamo(dynamo.address(Port::Listen))
                    .await
                    .context(DYNAMO)?,
            );
        }

        // The statistics of stored blocks follow the events with a delay.
        tokio::time::sleep(args.seconds).await;
        for (name, form) in FORMS {
            let rates = servers.rates(args, &chats, form).await.context(name)?;
            report.row(
                [count.to_string(), name.to_owned()]
                    .into_iter()
                    .chain(rates),
            );
        }
        drop(connections);
    }
    Ok(vec![report])
}

impl ComparedServers {
    async fn start(args: &Args, program: &Path) -> Result<Self> {
        let mut kvatlas = Vec::new();
        let other = args
            .other_release
            .as_deref()
            .map(|other| (OTHER_RELEASE, other));
        for (name, program) in [(DEFAULT, program), (BEST, program)]
            .into_iter()
            .chain(other)
        {
            kvatlas.push((name, start_kvatlas(&args.tokenizer, program).await?));
        }

        let bed = Testbed::new(program)?;
        let mut dynamo = None;
        if let Some(python) = &args.dynamo {
            dynamo
                .insert(prepare_dynamo(&bed, python).await?)
                .start()
                .await?;
        }

        let echo = BaselineServer::ScoreEcho(0).start(&bed).await?;
        Ok(Self {
            kvatlas,
            dynamo,
            echo,
        })
    }

    /// A cell for each of [`SIDES`], which is empty if the side lacks this form.
    async fn rates(
        &self,
        args: &Args,
        chats: &PreparedChats,
        form: ScoreCallFormat,
    ) -> Result<[String; SIDES.len()]> {
        let api = form.api();
        let mut called = Vec::new();
        for (name, kvatlas) in &self.kvatlas {
            if *name != BEST || !form.is_dynamos() {
                called.push((*name, kvatlas.scorer(), api));
            }
        }
        match (api, &self.dynamo) {
            (Api::Score(_), _) => called.push((NO_WORK, &self.echo, Api::Score(Port::Listen))),
            (Api::Http(_, path), Some(dynamo)) if form.is_dynamos() => {
                called.push((DYNAMO, dynamo, Api::Http(Port::Listen, path)))
            }
            _ => {}
        }

        // Short answers are measured apart, or their sides' idle work during the long ones would count.
        let mut rates = BTreeMap::new();
        let (short, long): (Vec<_>, Vec<_>) = called
            .into_iter()
            .partition(|(name, ..)| [BEST, NO_WORK].contains(name));
        for group in [short, long].into_iter().filter(|group| !group.is_empty()) {
            let mut sides = Vec::new();
            for (name, server, api) in group {
                let requests = chats.requests(form, if name == BEST { BEST_HOLDERS } else { 0 });
                sides.push(
                    NamedSubject::start(
                        name,
                        Callers::connect(server, api, None, &requests, args.callers),
                    )
                    .await?,
                );
            }

            let costs = measure(&mut sides, args.seconds / 2).await?;
            for (side, cost) in sides.into_iter().zip(costs) {
                rates.insert(
                    side.name,
                    format!("{:.0}", 1.0 / cost.cpu_seconds_per_operation()),
                );
            }
        }
        Ok(SIDES.map(|name| rates.remove(name).unwrap_or_default()))
    }
}

pub(super) async fn prepare_dynamo(bed: &Testbed, python: &Path) -> Result<Server> {
    let port = free_port().await?;
    let mut server = bed.program("dynamo", &std::path::absolute(python)?, loopback(port));
    server.args(["-m", "dynamo.indexer", "--port", &port.to_string()]);
    Ok(server)
}

async fn start_kvatlas(tokenizer: &Path, program: &Path) -> Result<Deployment> {
    Deployment::start(
        StoreUnderTest::Embedded,
        testbed_with_model(tokenizer, program)?,
    )
    .await
}

pub(super) fn testbed_with_model(tokenizer: &Path, program: &Path) -> Result<Testbed> {
    let tokenizer = tokenizer.canonicalize().context("--tokenizer")?;
    let mut bed = Testbed::new(program)?;
    bed.settings["models"] = json!([{ "name": MODEL, "source": tokenizer }]);
    Ok(bed)
}

impl ScoreCallFormat {
    fn api(self) -> Api {
        match self {
            Self::Keys | Self::Tokens | Self::Chat => Api::Score(Port::Grpc),
            Self::Json => Api::Http(Port::Http, "/v1/score"),
            Self::QueryByHash => Api::Http(Port::Http, "/query_by_hash"),
            Self::Query => Api::Http(Port::Http, "/query"),
        }
    }

    fn is_dynamos(self) -> bool {
        matches!(self, Self::QueryByHash | Self::Query)
    }
}

impl PreparedChats {
    /// A scorer makes the tokens.
    pub(super) async fn new(tokenizer: &Path, bytes: usize, program: &Path) -> Result<Self> {
        let texts = ChatTextGenerator::read(bytes)?;
        let kvatlas = start_kvatlas(tokenizer, program).await?;
        let mut random = SmallRng::seed_from_u64(1);
        let mut chats = Self {
            bodies: Vec::new(),
            tokens: Vec::new(),
        };

        for _ in 0..CHATS {
            let mut messages = Vec::new();
            texts.add_turn(&mut messages, &mut random);
            let body = Bytes::from(format!(r#"{{"messages":[{}]}}"#, messages.join(",")));
            let request = ScoreRequest {
                include_token_ids: true,
                ..request_of(Input::Chat(body.clone()), 0)
            };

            let answer = eventually("the tokens of a chat", async || {
                let mut caller = ScoreGrpcConnection::connect(kvatlas.grpc, None).await?;
                Ok(caller.score(request.encode_to_vec().into()).await.ok())
            });
            chats.tokens.push(answer.await?.token_ids);
            chats.bodies.push(body);
        }
        Ok(chats)
    }

    fn requests(&self, form: ScoreCallFormat, best_holders: u32) -> Requests {
        let grpc = |input| Bytes::from(request_of(input, best_holders).encode_to_vec());
        let http = |body: Value| Bytes::from(body.to_string());

        let request = |(body, tokens): (&Bytes, &Vec<u32>)| match form {
            ScoreCallFormat::Keys => grpc(Input::Keys(BlockKeys {
                values: local_hashes(tokens),
                block_size: BLOCK_SIZE as u32,
                form: block_keys::Form::Local.into(),
                prompt_tokens: tokens.len() as u32,
            })),
            ScoreCallFormat::Tokens => grpc(Input::Tokens(TokenIds {
                ids: tokens.clone(),
            })),
            ScoreCallFormat::Chat => grpc(Input::Chat(body.clone())),
            ScoreCallFormat::Json => {
                http(json!({ "model": MODEL, "tokens": tokens, "best_holders": best_holders }))
            }
            ScoreCallFormat::QueryByHash => http(by_hashes(tokens)),
            ScoreCallFormat::Query => http(by_tokens(tokens)),
        };
        Arc::new(self.bodies.iter().zip(&self.tokens).map(request).collect())
    }

    /// Checks the default answers over gRPC.
    async fn verify(&self, kvatlas: &Deployment, holders: &Holders<'_>) -> Result<()> {
        let mut caller = ScoreGrpcConnection::connect(kvatlas.grpc, None).await?;
        for (name, form) in FORMS
            .into_iter()
            .filter(|(_, form)| matches!(form.api(), Api::Score(_)))
        {
            for (request, tokens) in self.requests(form, 0).iter().zip(&self.tokens) {
                let mut listed = BTreeMap::<_, BTreeMap<_, _>>::new();
                for row in caller.score(request.clone()).await?.endpoints {
                    listed
                        .entry(row.address)
                        .or_default()
                        .insert(row.rank, row.matched_tokens as usize);
                }

                ensure!(
                    listed == holders.matches(tokens, Engine::address_of),
                    "the answer to {name} is not what the engines hold"
                );
            }
        }
        Ok(())
    }
}

pub(super) fn request_of(input: Input, best_holders: u32) -> ScoreRequest {
    ScoreRequest {
        model: MODEL.to_owned(),
        input: Some(input),
        best_holders,
        ..ScoreRequest::default()
    }
}
