//! The options of the connections that carry requests to an engine.
#![cfg(target_os = "linux")]

use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::either::Either;

use super::polls::{quick, view};
use crate::{Engines, MonitorSettings};

#[tokio::test]
async fn response_patience_sets_the_user_timeout_of_engine_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_, pool) = watch::channel(Arc::new(view(&[listener.local_addr().unwrap()])));
    let settings = MonitorSettings {
        response_patience: Duration::from_secs(600),
        ..quick()
    };
    let engines = Engines::new(settings, pool).unwrap().current();
    let engine = engines.all().next().unwrap();

    let stream = engine.client().open_stream().await.unwrap();

    let Either::Left(Either::Left(socket)) = stream else {
        panic!("the connection is not plain TCP");
    };
    let user_timeout = SockRef::from(&socket).tcp_user_timeout().unwrap();
    assert_eq!(user_timeout, Some(Duration::from_secs(250)));
}
