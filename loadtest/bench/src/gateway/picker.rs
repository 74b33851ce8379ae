//! `kvatlas epp` as a process.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result};
use loadtest_engines::{Process, Program, free_ports, loopback};
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::gateway::{LIMIT, Log, Metrics, Programs};

const LOG_LEVEL: &str = "info,router_ext_proc=debug";

/// A picker; killed when dropped.
#[derive(Debug)]
pub struct Picker {
    pub process: Process,
    pub ext_proc: u16,
    health: u16,
    pub http: SocketAddr,
    pub log: Log,
}

impl Picker {
    /// Returns when the picker is ready. Its log goes into `folder`.
    pub async fn start(programs: &Programs, arguments: &[String], folder: &Path) -> Result<Self> {
        let [ext_proc, health, http] = free_ports().await?;
        let ports = format!(
            "epp --health-checking --grpc-port {ext_proc} --grpc-health-port {health} \
             --metrics-port {http}"
        );
        let ports = ports.split_whitespace().map(str::to_owned);
        let args = ports.chain(arguments.iter().cloned());
        let mut program = Program::new(&programs.kvatlas, folder, "picker", args);
        for (name, value) in [("LOG_FORMAT", "json"), ("LOG_LEVEL", LOG_LEVEL)] {
            let name = format!("KVATLAS__TELEMETRY__{name}");
            program.variables.push((name, value.to_owned()));
        }
        let mut picker = Self {
            process: program.start()?,
            ext_proc,
            health,
            http: loopback(http),
            log: Log(folder.join("picker.log")),
        };
        picker.process.ready(http, LIMIT).await?;
        Ok(picker)
    }

    pub async fn metrics(&self) -> Result<Metrics> {
        Metrics::read(self.http).await
    }

    /// Kills the picker and starts it on the same ports. Returns when it is ready.
    pub async fn restart(&mut self) -> Result<()> {
        self.process.kill().await?;
        self.process.start_again()?;
        self.process.ready(self.http.port(), LIMIT).await
    }

    /// A service's gRPC health status on the plaintext port, or the code of the error.
    pub async fn health(&self, service: &str) -> Result<String> {
        let url = format!("http://127.0.0.1:{}", self.health);
        let channel = Channel::from_shared(url)?.connect().await;
        let mut client = HealthClient::new(channel.context("health port")?);
        let service = service.to_owned();
        Ok(match client.check(HealthCheckRequest { service }).await {
            Ok(answer) => answer.into_inner().status().as_str_name().to_owned(),
            Err(status) => format!("{:?}", status.code()),
        })
    }
}
