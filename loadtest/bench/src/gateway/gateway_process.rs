//! `kvatlas gateway` as a process, without Envoy.

use std::net::SocketAddr;

use anyhow::Result;
use loadtest_engines::{Process, Program, free_ports};
use serde_json::json;
use tempfile::TempDir;

use crate::gateway::programs::answers;
use crate::gateway::{Programs, post};

/// Killed when dropped.
#[derive(Debug)]
pub(crate) struct GatewayProcess {
    /// Where clients ask.
    pub(crate) address: SocketAddr,
    pub(crate) process: Process,
    _folder: TempDir,
}

impl GatewayProcess {
    /// Asks `scorer`, or has an index of its own. On return it has answered a request.
    pub(crate) async fn start(
        programs: &Programs,
        engines: &[SocketAddr],
        scorer: Option<SocketAddr>,
        settings: &[&str],
    ) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let [listen, http, grpc, events] = free_ports().await?;
        let address = SocketAddr::from(([127, 0, 0, 1], listen));
        let mut args = vec!["gateway".to_owned(), format!("--listen={address}")];
        args.push(format!("--http=127.0.0.1:{http}"));
        match scorer {
            Some(scorer) => args.push(format!("--scorer={scorer}")),
            None => args.extend([
                format!("--grpc=127.0.0.1:{grpc}"),
                format!("--bind=tcp://127.0.0.1:{events}"),
            ]),
        }
        args.extend(engines.iter().map(|engine| format!("--endpoint={engine}")));
        args.extend(settings.iter().map(|setting| format!("--set={setting}")));
        let program = Program::new(&programs.kvatlas, folder.path(), "gateway", args);
        let mut process = program.start()?;
        let body = json!({"max_tokens": 1, "messages": [{"role": "user", "content": "Hi"}]});
        let request = || post("gateway", "/v1/chat/completions", &body);
        answers(&mut process, address, request).await?;
        Ok(Self {
            address,
            process,
            _folder: folder,
        })
    }
}
