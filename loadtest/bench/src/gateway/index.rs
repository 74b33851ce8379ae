//! The index that a picker asks: `kvatlas standalone` as a process.

use std::net::SocketAddr;

use anyhow::Result;
use loadtest_engines::{Process, Program, free_ports};
use serde_json::json;
use tempfile::TempDir;

use crate::credentials::{self, Credentials};
use crate::gateway::{LIMIT, Programs, eventually};
use crate::usage::is_stopped;

/// The tokenizer and chat template of this project's test model.
pub(super) const TOKENIZER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm/model");

/// Ingestor, store and scorer in one process; killed when dropped.
#[derive(Debug)]
pub struct Index {
    process: Process,
    events: SocketAddr,
    grpc: SocketAddr,
    http: SocketAddr,
    _folder: TempDir,
}

impl Index {
    /// Starts one that knows this model, with keys as the manifests of the suite say: blocks
    /// of 64 tokens, hashed by the engines with seed 42. On return it answers.
    pub async fn start(programs: &Programs, model: &str) -> Result<Self> {
        Self::start_with(programs, model, None).await
    }

    /// The same. With credentials its ports have TLS and answer known clients only.
    pub(crate) async fn start_with(
        programs: &Programs,
        model: &str,
        credentials: Option<&Credentials>,
    ) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let ports = free_ports::<3>().await?;
        let [events, grpc, http] = ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut settings = json!({
            "ingest": {"bind": [{"address": format!("tcp://{events}")}]},
            "scorer": {"grpc": grpc, "http": http},
            "models": [{
                "name": model, "source": TOKENIZER, "block_size": 64, "profile": "engine",
                "engine": {"algorithm": "sha256_cbor_64bit", "hash_seed": 42},
            }],
        });
        if let Some(credentials) = credentials {
            credentials.protect(&mut settings);
        }
        let kvatlas = &programs.kvatlas;
        let program = Program::role(kvatlas, folder.path(), "index", "standalone", &settings)?;
        let mut index = Self {
            process: program.start()?,
            events,
            grpc,
            http,
            _folder: folder,
        };
        match credentials {
            None => index.process.ready(http.port(), LIMIT).await?,
            Some(_) => credentials::ready(&mut index.process, http.port()).await?,
        }
        Ok(index)
    }

    /// Where engines connect their events to.
    pub fn events(&self) -> String {
        format!("tcp://{}", self.events)
    }

    /// The scorer's gRPC address.
    pub fn grpc(&self) -> SocketAddr {
        self.grpc
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    /// SIGSTOP. On return no thread of it runs any more.
    pub async fn freeze(&self) -> Result<()> {
        self.process.signal("STOP").await?;
        eventually("a stopped index", async || {
            Ok(is_stopped(self.process.id())?.then_some(()))
        })
        .await
    }

    /// SIGCONT.
    pub async fn thaw(&self) -> Result<()> {
        self.process.signal("CONT").await
    }

    /// SIGKILL: everything that it knew is lost.
    pub async fn kill(&mut self) -> Result<()> {
        self.process.kill().await
    }

    /// A new one on the same ports, after [`Index::kill`]. It knows nothing.
    pub async fn start_again(&mut self) -> Result<()> {
        self.process.start_again()?;
        self.process.ready(self.http.port(), LIMIT).await
    }
}
