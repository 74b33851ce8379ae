//! Servers that speak a protocol and do no work. They show what the protocol alone costs.
//!
//! Each runs in another process of this program, so that it has its own CPU time.

mod pick_in_turn;
mod score_echo;

use std::net::SocketAddr;

use anyhow::Result;
use loadtest_testbed::{Server, Testbed, free_port, loopback};
use serde::{Deserialize, Serialize};

/// Has the address and the [`BaselineServer`] as JSON. Unlike arguments, it also reaches a test program.
const VARIABLE: &str = "LOADTEST_BASELINE";

#[derive(Serialize, Deserialize)]
pub(crate) enum BaselineServer {
    /// Answers `Score` with this many endpoints.
    ScoreEcho(usize),
    /// An endpoint picker that names these endpoints in turn.
    PickInTurn(Vec<SocketAddr>),
}

impl BaselineServer {
    pub(crate) async fn start(self, bed: &Testbed) -> Result<Server> {
        let address = loopback(free_port().await?);
        let mut server = bed.program("baseline", &std::env::current_exe()?, address);
        server.variable(VARIABLE, serde_json::to_string(&(address, self))?);
        if cfg!(test) {
            server.args(["--ignored", "--exact", "baseline::serve_in_test_program"]);
        } else {
            server.args(["baseline"]);
        }

        server.start().await?;
        Ok(server)
    }
}

/// Serves until the process is ended. Returns at once unless [`BaselineServer::start`] has started it.
pub(crate) async fn serve() -> Result<()> {
    let Some(json) = std::env::var_os(VARIABLE) else {
        return Ok(());
    };

    let (address, baseline) = serde_json::from_slice(json.as_encoded_bytes())?;
    match baseline {
        BaselineServer::ScoreEcho(endpoints) => score_echo::serve(address, endpoints).await,
        BaselineServer::PickInTurn(endpoints) => pick_in_turn::serve(address, endpoints).await,
    }
}

#[cfg(test)]
#[tokio::test]
#[ignore = "the entry point of other tests' child processes"]
async fn serve_in_test_program() -> Result<()> {
    serve().await
}
