//! Callers that keep one server busy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use futures::future::try_join_all;
use loadtest_testbed::{Credentials, Port, Server};

use super::client::{Requests, ScoreGrpcConnection, query};
use crate::gateway::Client;
use crate::measure::BenchmarkSubject;

/// Calls of each caller.
const SLICE_CALLS: usize = 16;

pub(super) struct Callers {
    process: u32,
    connections: Vec<Connection>,
    requests: Requests,
    sent: usize,
    latencies: Vec<Duration>,
}

/// What is called, and at which port.
#[derive(Clone, Copy)]
pub(super) enum Api {
    Score(Port),
    Http(Port, &'static str),
}

enum Connection {
    Score(ScoreGrpcConnection),
    Http(Client, &'static str),
}

impl Callers {
    /// Each caller has its own connection.
    pub(super) async fn connect(
        server: &Server,
        api: Api,
        credentials: Option<&Credentials>,
        requests: &Requests,
        callers: usize,
    ) -> Result<Self> {
        let mut connections = Vec::new();
        for _ in 0..callers {
            connections.push(match api {
                Api::Score(port) => Connection::Score(
                    ScoreGrpcConnection::connect(server.address(port), credentials).await?,
                ),
                Api::Http(port, path) => {
                    Connection::Http(Client::connect(server.address(port)).await?, path)
                }
            });
        }

        Ok(Self {
            process: server.id()?,
            connections,
            requests: Arc::clone(requests),
            sent: 0,
            latencies: Vec::new(),
        })
    }
}

impl BenchmarkSubject for Callers {
    fn process_ids(&self) -> Result<Vec<u32>> {
        Ok(vec![self.process])
    }

    async fn run_slice(&mut self) -> Result<u64> {
        let firsts = (self.sent..).step_by(SLICE_CALLS);
        let callers = self.connections.iter_mut().zip(firsts);
        let calls = callers.map(|(connection, first)| connection.time_calls(&self.requests, first));

        self.latencies = try_join_all(calls).await?.concat();
        self.sent += self.latencies.len();
        Ok(self.latencies.len() as u64)
    }

    fn take_latencies(&mut self) -> Vec<Duration> {
        std::mem::take(&mut self.latencies)
    }
}

impl Connection {
    async fn time_calls(&mut self, requests: &[Bytes], first: usize) -> Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        for number in first..first + SLICE_CALLS {
            let request = &requests[number % requests.len()];
            let started = Instant::now();
            match self {
                Self::Score(caller) => drop(caller.score(request.clone()).await?),
                Self::Http(client, path) => drop(query(client, path, request).await?),
            }
            latencies.push(started.elapsed());
        }
        Ok(latencies)
    }
}
