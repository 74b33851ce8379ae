//! A benchmark fleet in which every rank has cached the same system prompt. A few ranks have also
//! cached a chat that continues it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Result, ensure};
use loadtest_engines::{BLOCK_SIZE, Engine, Feed, FeedConnection, local_hashes};
use loadtest_testbed::{eventually, loopback};
use serde_json::json;
use simulator::engine::{CacheEvent, ChainedBlockHash, StoredBlockRun, VllmVersion};
use simulator::{event_batch, unix_time};
use tokio::net::TcpListener;

use super::client::{by_hashes, by_tokens, query};
use crate::gateway::{Client, post};
use crate::publishers::MODEL;

/// The upkeep of a connection is work of an ingestor, which the measured process should hardly have.
const HOLDERS_PER_CONNECTION: usize = 500;

pub(super) struct Holders<'a> {
    engines: usize,
    ranks: u16,
    /// The tokens of each chat.
    chats: &'a [Vec<u32>],
    system_prompt: &'a [u32],
}

impl<'a> Holders<'a> {
    /// Holders beyond `engines_max` are further ranks of the engines.
    pub(super) fn new(count: usize, engines_max: usize, chats: &'a [Vec<u32>]) -> Result<Self> {
        let engines = count.min(engines_max);
        ensure!(
            engines > 0 && count.is_multiple_of(engines),
            "{count} holders; expected 1 to {engines_max}, or a multiple of {engines_max}"
        );

        let shared = chats
            .iter()
            .map(|chat| shared_tokens(chat, &chats[0]))
            .min();
        Ok(Self {
            engines,
            ranks: u16::try_from(count / engines)?,
            chats,
            system_prompt: &chats[0][..shared.unwrap_or(0)],
        })
    }

    /// The engines count as alive while the returned connections are open.
    pub(super) async fn publish_to_kvatlas(
        &self,
        events: &str,
        http: SocketAddr,
    ) -> Result<Vec<FeedConnection>> {
        let mut connections = Vec::new();
        let holders =
            (0..self.engines).flat_map(|engine| (0..self.ranks).map(move |rank| (engine, rank)));
        for of_connection in Vec::from_iter(holders).chunks(HOLDERS_PER_CONNECTION) {
            let mut connection = FeedConnection::open(events).await?;
            for &(engine, rank) in of_connection {
                let topic = Feed::topic(&Engine::address_of(engine), MODEL);
                connection.queue(&topic, 0, &self.message(engine, rank)?);
            }
            connection.flush().await?;
            connections.push(connection);
        }

        self.verify(http, Engine::address_of).await?;
        Ok(connections)
    }

    pub(super) async fn publish_to_dynamo(&self, http: SocketAddr) -> Result<Vec<FeedConnection>> {
        let listener = TcpListener::bind(loopback(0)).await?;
        let endpoint = format!("tcp://{}", listener.local_addr()?);

        let mut connections = Vec::new();
        for engine in 0..self.engines {
            let worker = json!({
                "instance_id": engine,
                "endpoint": endpoint,
                "model_name": MODEL,
                "block_size": BLOCK_SIZE,
            });
            let answer = Client::once(http, post("localhost", "/register", &worker)).await?;
            ensure!(answer.status == 201, "/register: {}", answer.text());

            let mut connection = FeedConnection::accept(&listener).await?;
            for rank in 0..self.ranks {
                connection.queue("", rank.into(), &self.message(engine, rank)?);
            }
            connection.flush().await?;
            connections.push(connection);
        }

        self.verify(http, |engine| engine.to_string()).await?;
        Ok(connections)
    }

    /// The matched tokens of a chat, by the engine's name and the rank.
    pub(super) fn matches(
        &self,
        chat: &[u32],
        name: fn(usize) -> String,
    ) -> BTreeMap<String, BTreeMap<u32, usize>> {
        let of_engine = |engine| {
            let of_rank = |rank| {
                (
                    u32::from(rank),
                    shared_tokens(chat, self.held(engine, rank)),
                )
            };
            (name(engine), (0..self.ranks).map(of_rank).collect())
        };
        (0..self.engines).map(of_engine).collect()
    }

    /// Waits until both of Dynamo's routes answer with what the engines hold.
    async fn verify(&self, http: SocketAddr, name: fn(usize) -> String) -> Result<()> {
        for chat in self.chats {
            let expected = json!(self.matches(chat, name));
            for (path, body) in [
                ("/query", by_tokens(chat)),
                ("/query_by_hash", by_hashes(chat)),
            ] {
                eventually("an answer with all holders", async || {
                    let mut client = Client::connect(http).await?;
                    let Ok(answer) = query(&mut client, path, &body.to_string().into()).await
                    else {
                        return Ok(None);
                    };
                    Ok((answer.json()?["scores"] == expected).then_some(()))
                })
                .await?;
            }
        }
        Ok(())
    }

    /// The holders of the chats are spread over the fleet.
    fn held(&self, engine: usize, rank: u16) -> &[u32] {
        let step = self.engines.div_ceil(self.chats.len());
        if rank == 0 && engine.is_multiple_of(step) {
            &self.chats[engine / step]
        } else {
            self.system_prompt
        }
    }

    fn message(&self, engine: usize, rank: u16) -> Result<Vec<u8>> {
        let held = self.held(engine, rank);
        let mut chained = 0_u64;
        let links = local_hashes(held).into_iter().map(|local| {
            chained = chained.rotate_left(1).wrapping_add(local);
            ChainedBlockHash::from(chained)
        });

        let stored = CacheEvent::Stored(StoredBlockRun {
            links: links.collect(),
            parent: None,
            tokens: held[..held.len() / BLOCK_SIZE * BLOCK_SIZE].to_vec(),
            extras: Arc::default(),
        });
        event_batch(
            VllmVersion::V0_32,
            unix_time().as_secs_f64(),
            rank.into(),
            BLOCK_SIZE,
            &[stored],
        )
    }
}

/// In whole blocks.
fn shared_tokens(one: &[u32], other: &[u32]) -> usize {
    let blocks = one
        .as_chunks::<BLOCK_SIZE>()
        .0
        .iter()
        .zip(other.as_chunks::<BLOCK_SIZE>().0);
    blocks.take_while(|(a, b)| a == b).count() * BLOCK_SIZE
}
