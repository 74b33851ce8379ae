//! Whether an engine listens at the ports from which other engines are to fetch its blocks.
//!
//! Only a refusal counts. A firewall may drop the monitor's connections and pass the engines'.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use common_engine::{EngineLocation, UserTimeout};
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::Engine;

const PROBE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct P2pPortReachability {
    is_refused: Mutex<BTreeMap<u16, bool>>,
    added: Notify,
}

impl Engine {
    /// Whether the port has refused the monitor's last connection. The first call starts the probes.
    pub fn refuses_fetches_at(&self, port: u16) -> bool {
        let ports = &self.p2p_ports;
        *ports.is_refused.lock().entry(port).or_insert_with(|| {
            ports.added.notify_one();
            false
        })
    }

    pub(crate) async fn watch_p2p_ports(&self) {
        let ports = &self.p2p_ports;
        ports.added.notified().await;

        let reporter = FindingReporter::default();
        let mut reported = Vec::new();
        loop {
            let watched: Vec<u16> = ports.is_refused.lock().keys().copied().collect();
            for port in watched {
                // An engine that is down refuses at every port, which says nothing about its setup.
                if !self.is_down() {
                    self.probe_p2p_port(port).await;
                }
            }

            let found = self.refusing_ports();
            if found != reported {
                reporter.set(found.clone());
                reported = found;
            }

            let _ = timeout(PROBE_INTERVAL, ports.added.notified()).await;
        }
    }

    async fn probe_p2p_port(&self, port: u16) {
        let mut address = self.id.address;
        address.set_port(port);
        let location = EngineLocation::of(address);
        let connecting = location.connect(UserTimeout::default());
        let probe = timeout(self.shared.settings.timeout, connecting).await;

        let is_refused =
            matches!(probe, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused);
        self.p2p_ports.is_refused.lock().insert(port, is_refused);
    }

    fn refusing_ports(&self) -> Vec<Finding> {
        let ports = self.p2p_ports.is_refused.lock();
        let refusing = ports.iter().filter(|(_, is_refused)| **is_refused);
        let found = refusing.map(|(port, _)| Finding {
            level: Level::Warning,
            kind: FindingKind::P2pPortClosed,
            subject: format!("endpoint {}, port {port}", self.endpoint.name),
            seen: "the engine's p2p port refuses connections: nothing is fetched from it"
                .to_owned(),
            expected: format!("a p2p tier that listens at {}", self.id.address.ip()),
            fix: "give the engine a p2p tier, set its VLLM_P2P_SIDE_CHANNEL_HOST to this IP \
                     address, and name a port other than 5710 in epp.fetch.ports"
                .to_owned(),
        });
        found.collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn p2p_port_counts_as_refusing_kv_fetches_until_it_listens() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        let (engine, port) = (Engine::at(address), address.port());
        assert!(!engine.refuses_fetches_at(port));

        engine.probe_p2p_port(port).await;
        assert!(engine.refuses_fetches_at(port));
        assert_eq!(engine.refusing_ports().len(), 1);

        let _listener = socket.listen(1).unwrap();
        engine.probe_p2p_port(port).await;
        assert!(!engine.refuses_fetches_at(port));
        assert_eq!(engine.refusing_ports(), []);
    }
}
