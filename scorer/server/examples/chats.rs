//! What a query about a chat costs, from its body to the answer, over HTTP.
//!
//! `cargo run --release -p scorer-server --example chats -- [--model DIRECTORY]`
//!
//! Chats are made of this project's pages, in a new order each time, and asked about one
//! after the other. Times are in milliseconds: the median by the clock, and in brackets
//! the server's CPU time for one query (Linux only).

#![expect(clippy::print_stdout, reason = "the figures are the output")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use indexer_store::{EmbeddedSettings, EmbeddedStore, IndexWatch, IndexWriter};
use proto_model::{
    Batch, Change, Command, ContentChainHasher, EngineHash, EventsCommand, Extras, KeySpace,
    LocalHash, Medium, Message, Profile, Publisher, Rank, Revision, StoredBlock, Timestamp,
};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use scorer_index::IndexLimits;
use scorer_prompt::{
    ChatRequest, LibrarySettings, Model, ModelLibrary, ModelLocation, ModelSource, RequestLimits,
    ServingSettings,
};
use scorer_server::{
    FollowSettings, InstanceNames, ModelCatalog, ModelSettings, ModelsSettings, PromptTokenizers,
    Replica, Scorer, ScorerMetrics, ScorerSettings, Scoring, Weights, http_routes,
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

/// As `kvatlas` has it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TOKENS: [usize; 3] = [7_000, 32_000, 128_000];
const ROUNDS: usize = 25;
const BLOCK: u32 = 16;

struct Chat {
    messages: Vec<Value>,
}

/// The project's pages, by paragraph.
struct Texts {
    paragraphs: Vec<String>,
    random: SmallRng,
}

impl Texts {
    fn read() -> Self {
        let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs")];
        let mut paragraphs = Vec::new();
        while let Some(path) = paths.pop() {
            if let Ok(folder) = path.read_dir() {
                paths.extend(folder.map(|entry| entry.expect("a folder's entry").path()));
            } else if path.extension().is_some_and(|ending| ending == "md") {
                let page = std::fs::read_to_string(path).expect("a page");
                paragraphs.extend(page.split("\n\n").map(str::to_owned));
            }
        }

        // The order of a folder's entries depends on the file system.
        paragraphs.sort_unstable();
        Self {
            paragraphs,
            random: SmallRng::seed_from_u64(1),
        }
    }

    /// A message, begun as no other.
    fn message(&mut self, role: &str) -> Value {
        let mut text = format!("{:x}:", self.random.random::<u32>());
        for _ in 0..self.random.random_range(1..4) {
            text.push(' ');
            text.push_str(self.paragraphs.choose(&mut self.random).expect("some"));
        }
        json!({"role": role, "content": text})
    }

    fn turn(&mut self, chat: &mut Chat) {
        chat.messages.push(self.message("assistant"));
        chat.messages.push(self.message("user"));
    }

    fn chat(&mut self, model: &Model, tokens: usize) -> Chat {
        let mut chat = Chat {
            messages: vec![self.message("system"), self.message("user")],
        };
        loop {
            let missing = tokens.saturating_sub(chat.tokens(model).len());
            if missing < 200 {
                return chat;
            }
            // A turn has some 500 tokens.
            for _ in 0..missing / 1_000 + 1 {
                self.turn(&mut chat);
            }
        }
    }
}

impl Chat {
    fn body(&self) -> Value {
        json!({"model": "m", "messages": self.messages})
    }

    /// A query about no more than is held, or about all token ids.
    fn query(&self, held_prefix_only: bool) -> Vec<u8> {
        let body = json!({
            "chat": self.body(),
            "held_prefix_only": held_prefix_only,
            "include_token_ids": !held_prefix_only,
        });
        let body = body.to_string();
        let head = format!(
            "POST /v1/score HTTP/1.1\r\nhost: scorer\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        [head.as_bytes(), body.as_bytes()].concat()
    }

    fn tokens(&self, model: &Model) -> Vec<u32> {
        let body = self.body().to_string();
        let request = ChatRequest::parse(body.as_bytes(), &RequestLimits::default());
        model
            .chat(request.expect("a body"))
            .expect("tokens")
            .token_ids
    }
}

/// CPU time of all threads but this one, which is the client's.
fn cpu_of_others() -> Duration {
    let nanoseconds = |thread: &Path| {
        let times = std::fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
        let ran = times.split(' ').next().and_then(|ran| ran.parse().ok());
        Duration::from_nanos(ran.unwrap_or(0))
    };
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten();
    let all: Duration = threads
        .filter_map(|thread| Some(nanoseconds(&thread.ok()?.path())))
        .sum();
    all.saturating_sub(nanoseconds(Path::new("/proc/thread-self")))
}

/// A connection to the scorer.
struct Client(BufReader<TcpStream>);

impl Client {
    /// The time from the first byte sent to the last one received, and the answer.
    fn ask(&mut self, request: &[u8]) -> (Duration, Vec<u8>) {
        let start = Instant::now();
        self.0.get_mut().write_all(request).expect("sent");
        let (mut line, mut length) = (String::new(), 0);
        while line != "\r\n" {
            line.clear();
            self.0.read_line(&mut line).expect("a head");
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = value.trim().parse().expect("a length");
            }
        }
        let mut answer = vec![0; length];
        self.0.read_exact(&mut answer).expect("a body");
        (start.elapsed(), answer)
    }

    /// Asks one query after the other; what that took, and the answers.
    fn ask_all(&mut self, requests: &[Vec<u8>]) -> (String, Vec<Value>) {
        let cpu = cpu_of_others();
        let answered: Vec<_> = requests.iter().map(|request| self.ask(request)).collect();
        // What the server does once it has answered counts, too.
        std::thread::sleep(Duration::from_millis(2));
        let cpu = cpu_of_others().saturating_sub(cpu) / u32::try_from(ROUNDS).expect("few");
        let (mut clock, answers): (Vec<_>, Vec<_>) = answered.into_iter().unzip();
        clock.sort();
        let milliseconds = |time: Duration| time.as_secs_f64() * 1e3;
        let took = format!(
            "{:.2} ({:.2})",
            milliseconds(clock[clock.len() / 2]),
            milliseconds(cpu)
        );
        let json = |answer: Vec<u8>| serde_json::from_slice(&answer).expect("JSON");
        (took, answers.into_iter().map(json).collect())
    }
}

struct Fleet {
    store: Arc<EmbeddedStore>,
    replica: Arc<Replica>,
    sequence: u64,
}

impl Fleet {
    /// Has an endpoint announce the blocks of a prompt.
    async fn publish(&mut self, tokens: &[u32]) {
        let space = space();
        let (mut chain, scope) = (ContentChainHasher::root(), space.scope().0);
        let blocks = tokens
            .as_chunks::<{ BLOCK as usize }>()
            .0
            .iter()
            .map(|block| {
                let local = LocalHash::of(block, &[]);
                let hash = EngineHash(chain.push(local) ^ scope);
                StoredBlock { hash, local }
            });
        let stored = Change::Stored {
            space: 0,
            medium: Medium::Gpu,
            group: 0,
            parent: None,
            blocks: blocks.collect(),
        };
        let command = Command::Events(EventsCommand {
            publisher: Publisher {
                endpoint: "default/10.0.0.1:8000".parse().expect("an address"),
                rank: Rank(0),
            },
            model: "m".to_owned(),
            spaces: vec![space],
            messages: vec![Message {
                sequence: self.sequence,
                timestamp: Timestamp(self.sequence + 1),
                stream: None,
                changes: vec![stored],
            }],
        });
        self.sequence += 1;
        let commands = vec![command];
        let appended = self.store.append(&Batch { commands }).await;
        self.replica
            .reached(appended.expect("appended").revision)
            .await;
    }
}

fn space() -> KeySpace {
    KeySpace {
        profile: Profile::Content,
        model: "m".to_owned(),
        lora: None,
        block_size: BLOCK,
        extras: Extras::Published,
    }
}

async fn start(directory: &Path) -> (Fleet, Client) {
    let store = Arc::new(EmbeddedStore::in_memory(EmbeddedSettings::default()));
    let replica = Replica::new(IndexLimits::default(), FollowSettings::default());
    let watch: Arc<dyn IndexWatch> = Arc::clone(&store) as _;
    tokio::spawn(Arc::clone(&replica).follow(watch, CancellationToken::new()));
    replica.reached(Revision(0)).await;
    let models = ModelsSettings {
        models: vec![ModelSettings {
            name: "m".to_owned(),
            source: Some(ModelSource {
                location: ModelLocation::Directory(directory.to_owned()),
                options: ServingSettings::default(),
            }),
            ..ModelSettings::default()
        }],
    };
    let library = ModelLibrary::new(models.with_sources(LibrarySettings::default()));
    let prompts = PromptTokenizers::new(Arc::new(library), RequestLimits::default());
    let catalog = Arc::new(ModelCatalog::new(models));
    let scoring = Scoring::new(Arc::clone(&replica), catalog, prompts, Weights::default());
    let scorer = Scorer::new(scoring, ScorerSettings::default(), ScorerMetrics::default());
    let routes = http_routes(scorer, InstanceNames::default());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move { axum::serve(listener, routes).await });
    let stream = TcpStream::connect(address).expect("connected");
    stream.set_nodelay(true).expect("set");
    let fleet = Fleet {
        store,
        replica,
        sequence: 0,
    };
    (fleet, Client(BufReader::new(stream)))
}

fn main() {
    let mut arguments = std::env::args().skip(1);
    let directory = match (arguments.next().as_deref(), arguments.next()) {
        (None, _) => PathBuf::from(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../testdata/vllm/model"
        )),
        (Some("--model"), Some(directory)) => directory.into(),
        _ => panic!("--model DIRECTORY is known"),
    };
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let (mut fleet, mut client) = runtime.block_on(start(&directory));
    let model =
        Model::from_directory("m", &directory, ServingSettings::default()).expect("a model");
    let mut texts = Texts::read();
    // The endpoint's way to cut prompts is known from its first block on.
    runtime.block_on(fleet.publish(&[0; BLOCK as usize]));
    println!("  tokens  never seen: total, ids  never seen: what is held      next turn");
    for tokens in TOKENS {
        let mut chats = || -> Vec<Chat> {
            let chats = (0..ROUNDS).map(|_| texts.chat(&model, tokens));
            chats.collect()
        };
        let (whole, mut chats) = (chats(), chats());
        let queries: Vec<_> = whole.iter().map(|chat| chat.query(false)).collect();
        let (all, answers) = client.ask_all(&queries);
        for (chat, answer) in whole.iter().zip(answers) {
            assert_eq!(answer["token_ids"], json!(chat.tokens(&model)));
        }
        let queries: Vec<_> = chats.iter().map(|chat| chat.query(true)).collect();
        let (short, answers) = client.ask_all(&queries);
        for answer in answers {
            assert_eq!(answer["prompt_tokens_estimated"], true);
        }
        // Of the first turn only the beginning was read, so the second one reads it all;
        // from then on only what is new.
        for chat in &mut chats {
            runtime.block_on(fleet.publish(&chat.tokens(&model)));
            texts.turn(chat);
            client.ask(&chat.query(true));
        }
        let mut held = Vec::new();
        for chat in &mut chats {
            let tokens = chat.tokens(&model);
            runtime.block_on(fleet.publish(&tokens));
            held.push(tokens.len());
            texts.turn(chat);
        }
        let queries: Vec<_> = chats.iter().map(|chat| chat.query(true)).collect();
        let (next, answers) = client.ask_all(&queries);
        for (held, answer) in held.iter().zip(answers) {
            let reusable = answer["endpoints"][0]["reusable_tokens"].as_u64();
            assert!(reusable.is_some_and(|reusable| reusable as usize + 64 > *held));
        }
        println!("{tokens:>8} {all:>23} {short:>25} {next:>14}");
    }
}
