//! A picker that reads no engine, and so must find out whether it reaches any.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use loadtest_scripted_engine::{Answer, TestEngine};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::Instant;

use super::polls::{quick, view};
use crate::{Cause, Engines};

const LONG: Duration = Duration::from_secs(3_600);

/// Polls nothing, and every engine has just answered.
fn picker(addresses: &[std::net::SocketAddr]) -> Engines {
    let (_, pool) = watch::channel(Arc::new(view(addresses)));
    let engines = Engines::new(quick(), pool).unwrap();
    for engine in engines.current().all() {
        engine.observe(|health, now| health.reachability.heard(now));
    }
    engines
}

#[tokio::test]
async fn reachability_check_probes_one_engine_at_a_time() {
    let began = Instant::now();
    let servers = join_all((0..3).map(|_| TestEngine::with_metrics(Answer::Silence))).await;
    let addresses: Vec<_> = servers.iter().map(|server| server.address).collect();
    let picker = picker(&addresses);
    let queries = || -> Vec<_> {
        let of_server = |server: &TestEngine| server.heads_of("/v1/models").len();
        servers.iter().map(of_server).collect()
    };

    picker.verify_reach(began).await;
    assert_eq!(queries(), [0, 0, 0]);

    for round in 1..=3 {
        picker.verify_reach(began + LONG).await;
        assert_eq!(queries().iter().sum::<usize>(), round);
    }
    assert_eq!(queries(), [1, 1, 1]);
}

#[tokio::test]
async fn reachability_check_probes_all_engines_after_one_failure() {
    let not_listening = [(); 3].map(|()| TcpSocket::new_v4().unwrap());
    let closed_ports = not_listening.each_ref().map(|socket| {
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket.local_addr().unwrap()
    });
    let picker = picker(&closed_ports);

    picker.verify_reach(Instant::now() + LONG).await;
    for engine in picker.current().all() {
        assert_eq!(engine.cause(), Some(Cause::Unreachable));
    }
}
