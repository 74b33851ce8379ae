//! A port's health, the age of its connections, and connections that do not do their part.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::common::World;
use common_server::admin::Readiness;
use common_server::tls::{ReloadingServerCertificate, TlsSource};
use futures::SinkExt;
use futures::future::join_all;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{ScoreRequest, ScoreResponse};
use scorer_server::{
    ExtraServices, GrpcSettings, GrpcSetupError, ModelsSettings, PeerScorerSettings, Reports,
    Routes, SampleSource, ScorerSampleSource, ScorerSettings, serve_grpc,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_prost::ProstCodec;

/// Far longer than any test: what ends before has ended for another reason.
const NEVER: Duration = Duration::from_secs(3600);
const SHORT: Duration = Duration::from_millis(20);
/// After this something is taken to hang. Never waited for when all is well.
const PATIENCE: Duration = Duration::from_secs(90);

/// The preface and an empty SETTINGS frame.
const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The server's answer to it: SETTINGS with the flag ACK.
const HEARD: &[u8] = b"\0\0\0\x04\x01\0\0\0\0";

/// GOAWAY with the highest stream id and no error, which lets every open stream go on.
const GO_AWAY: &[u8] = b"\0\0\x08\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\0";

struct Served {
    world: World,
    readiness: Readiness,
    address: std::net::SocketAddr,
    task: JoinHandle<Result<(), GrpcSetupError>>,
}

async fn serve(deadline: Duration, settings: GrpcSettings) -> Served {
    let limits = ScorerSettings {
        in_flight: 1,
        deadline,
        ..ScorerSettings::default()
    };
    let world = World::with(ModelsSettings::default(), limits).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let (scorer, store) = (Arc::clone(&world.scorer), Arc::clone(&world.store));
    let (routes, stop) = (Routes::refusing(&scorer, String::new()), world.stop.clone());
    let extra_services = ExtraServices::default();
    let readiness = extra_services.readiness.clone();
    let task = tokio::spawn(serve_grpc(
        listener.into(),
        Arc::clone(&scorer),
        vec![store as _],
        Reports::new(scorer, routes),
        extra_services,
        settings,
        stop,
    ));
    Served {
        world,
        readiness,
        address,
        task,
    }
}

impl Served {
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.expect("listens")
    }

    async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address));
        endpoint.expect("valid").connect().await.expect("listens")
    }

    /// A connection on which both sides have said hello.
    async fn open(&self) -> TcpStream {
        let mut stream = self.connect().await;
        stream.write_all(HELLO).await.expect("sent");
        let mut seen = Vec::new();
        while !seen.windows(HEARD.len()).any(|part| part == HEARD) {
            assert_ne!(stream.read_buf(&mut seen).await.expect("read"), 0);
        }
        stream
    }
}

const PATIENT: GrpcSettings = GrpcSettings {
    per_connection: 8,
    connection_age: NEVER,
    preface: NEVER,
    arrival: NEVER,
    last_answers: NEVER,
};

#[tokio::test]
async fn connection_without_a_preface_does_not_delay_shutdown() {
    let served = serve(NEVER, PATIENT).await;
    let silent = [served.connect().await, served.connect().await];
    // The listener accepts in order: those before have been accepted too.
    drop(served.open().await);

    served.world.stop.cancel();
    ends(served.task)
        .await
        .expect("no panic")
        .expect("ended well");
    drop(silent);
}

#[tokio::test]
async fn a_connection_without_a_preface_is_closed() {
    let settings = GrpcSettings {
        preface: SHORT,
        ..PATIENT
    };
    let served = serve(NEVER, settings).await;

    let mut silent = served.connect().await;
    let mut seen = Vec::new();
    // Whether it ends in order or by a reset: it ends.
    let _ = ends(silent.read_to_end(&mut seen)).await;

    served.open().await;
}

#[tokio::test]
async fn unresponsive_client_delays_shutdown_only_for_the_grace_period() {
    let settings = GrpcSettings {
        last_answers: SHORT,
        ..PATIENT
    };
    let served = serve(SHORT, settings).await;
    let deaf = served.open().await;

    served.world.stop.cancel();
    ends(served.task)
        .await
        .expect("no panic")
        .expect("ended well");
    drop(deaf);
}

async fn ends<T>(work: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(PATIENCE, work).await;
    ended.expect("it ends")
}

/// More than `scorer.in_flight`, and fewer than a connection may have.
const UNFINISHED_CALLS: usize = 6;

/// Begins a query, and never sends its message.
async fn unfinished(channel: Channel) -> Result<(), Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.expect("connected");
    let nothing = Request::new(futures::stream::pending::<ScoreRequest>());
    let path = PathAndQuery::from_static("/kvatlas.v1.Scorer/Score");
    let codec = ProstCodec::<ScoreRequest, ScoreResponse>::default();
    client
        .client_streaming(nothing, path, codec)
        .await
        .map(|_| ())
}

#[tokio::test]
async fn unfinished_requests_time_out_and_release_their_permits() {
    let settings = GrpcSettings {
        arrival: SHORT,
        ..PATIENT
    };
    let served = serve(SHORT, settings).await;
    let channel = served.channel().await;

    let calls = (0..UNFINISHED_CALLS).map(|_| unfinished(channel.clone()));
    for ended in ends(join_all(calls)).await {
        let status = ended.expect_err("nothing was asked");
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
        assert!(status.message().contains("40 ms"), "{status:?}");
    }

    let mut client = ScorerClient::new(channel);
    let asked = ends(client.score(ScoreRequest::default())).await;
    let status = asked.expect_err("an empty query");
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
}

#[tokio::test]
async fn health_checks_and_queries_do_not_queue_behind_unfinished_requests() {
    let served = serve(NEVER, PATIENT).await;
    let channel = served.channel().await;
    let calls: Vec<_> = (0..UNFINISHED_CALLS)
        .map(|_| tokio::spawn(unfinished(channel.clone())))
        .collect();

    tokio::task::yield_now().await;

    let mut client = ScorerClient::new(channel.clone());
    let asked = ends(client.score(ScoreRequest::default())).await;
    assert_eq!(asked.expect_err("empty").code(), Code::InvalidArgument);

    let mut client = HealthClient::new(channel);
    let asked = ends(client.check(HealthCheckRequest::default())).await;
    asked.expect("answered");
    calls.iter().for_each(JoinHandle::abort);
}

#[tokio::test]
async fn call_that_ends_without_its_message_is_cancelled_and_no_internal_error() {
    let served = serve(NEVER, PATIENT).await;
    let mut client = Grpc::new(served.channel().await);
    client.ready().await.expect("connected");

    let nothing = Request::new(futures::stream::empty::<ScoreRequest>());
    let path = PathAndQuery::from_static("/kvatlas.v1.Scorer/Score");
    let codec = ProstCodec::<ScoreRequest, ScoreResponse>::default();
    let ended = client.client_streaming(nothing, path, codec).await;

    assert_eq!(ended.expect_err("no message").code(), Code::Cancelled);
}

#[tokio::test]
async fn calls_that_are_cancelled_unread_do_not_end_their_connection() {
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0is-alive";
    let served = serve(NEVER, GrpcSettings::default()).await;
    let mut client = served.open().await;

    let mut frames = Vec::new();
    for stream in (1..2000_u32).step_by(2).map(u32::to_be_bytes) {
        // HEADERS with `POST /`, and RST_STREAM with CANCEL.
        frames.extend([&b"\0\0\x03\x01\x04"[..], &stream, b"\x83\x86\x84"].concat());
        frames.extend([&b"\0\0\x04\x03\0"[..], &stream, b"\0\0\0\x08"].concat());
    }
    frames.extend(PING);
    client.write_all(&frames).await.expect("sent");

    let mut seen = Vec::new();
    while !seen.windows(8).any(|part| part == b"is-alive") {
        let read = ends(client.read_buf(&mut seen)).await.expect("open");
        assert_ne!(read, 0, "{}", String::from_utf8_lossy(&seen));
    }
}

#[tokio::test]
async fn oversized_health_check_is_refused() {
    let served = serve(NEVER, PATIENT).await;
    let mut client = HealthClient::new(served.channel().await);
    let service = "x".repeat(5 << 10);
    let asked = ends(client.check(HealthCheckRequest { service })).await;
    let status = asked.expect_err("too long");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
}

#[tokio::test]
async fn connection_at_max_age_gets_goaway_unless_a_call_would_be_lost() {
    let settings = GrpcSettings {
        connection_age: Duration::from_secs(600),
        ..PATIENT
    };
    let served = serve(NEVER, settings).await;
    let mut other_client = served.open().await;
    let mut client = ScorerClient::new(served.channel().await);
    let (mut queries, stream) = futures::channel::mpsc::channel::<ScoreRequest>(1);
    let mut answers = client
        .score_stream(stream)
        .await
        .expect("open")
        .into_inner();

    tokio::time::pause();
    tokio::time::advance(settings.connection_age).await;
    tokio::time::resume();

    let mut seen = Vec::new();
    while !seen.windows(GO_AWAY.len()).any(|part| part == GO_AWAY) {
        assert_ne!(
            ends(other_client.read_buf(&mut seen)).await.expect("read"),
            0
        );
    }

    queries.send(ScoreRequest::default()).await.expect("open");
    assert!(answers.message().await.expect("open").is_some());
    let status = client
        .score(ScoreRequest::default())
        .await
        .expect_err("an empty query");
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
}

#[tokio::test]
async fn health_follows_readiness_and_kvatlas_live_needs_a_live_index() {
    let served = serve(NEVER, PATIENT).await;
    let gate = served.readiness.gate("models");
    let mut client = HealthClient::new(served.channel().await);
    let named = |name: &str| HealthCheckRequest {
        service: name.to_owned(),
    };

    let mut live = client
        .watch(named("kvatlas.live"))
        .await
        .expect("known")
        .into_inner();
    let mut next_live = async || Some(ends(live.message()).await.expect("ok")?.status());
    let mut scorer = async || {
        let answer = client.check(named("kvatlas.v1.Scorer")).await;
        answer.expect("known").get_ref().status()
    };
    assert_eq!(next_live().await, Some(ServingStatus::NotServing));
    assert_eq!(scorer().await, ServingStatus::NotServing);

    gate.ready();
    assert_eq!(next_live().await, Some(ServingStatus::Serving));
    assert_eq!(scorer().await, ServingStatus::Serving);

    served.world.store.close().await;
    assert_eq!(next_live().await, Some(ServingStatus::NotServing));
    assert_eq!(scorer().await, ServingStatus::Serving);

    served.world.stop.cancel();
    assert_eq!(next_live().await, None, "a watch does not delay the end");
}

/// A source that has read a sample through a TLS proxy, and the proxy's port for later connections.
async fn connected_to_peer(peer: &Served, folder: &Path) -> (ScorerSampleSource, TcpListener) {
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ohio \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1 \
        -keyout tls.key -out tls.crt";
    let made = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(folder)
        .output();
    assert!(made.expect("openssl runs").status.success());

    let proxy = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let mut source = ScorerSampleSource::new(PeerScorerSettings {
        name: "ohio".to_owned(),
        urls: vec![format!("https://{}", proxy.local_addr().expect("bound"))],
        ca: Some(folder.join("tls.crt")),
        server_name: None,
        token_file: None,
    });

    let tls = TlsSource::directory(folder);
    let (sample, ()) = tokio::join!(
        source.read_after(0, PATIENCE),
        forward_one(&proxy, &tls, peer.address)
    );
    assert!(sample.is_ok());
    (source, proxy)
}

async fn forward_one(proxy: &TcpListener, tls: &TlsSource, scorer: std::net::SocketAddr) {
    let certificates = ReloadingServerCertificate::load(tls, &["h2"], NEVER)
        .await
        .expect("valid");
    let acceptor = certificates.expect("encrypted").acceptor();

    let (client, _) = proxy.accept().await.expect("a connection");
    tokio::spawn(async move {
        let mut client = acceptor.accept(client).await?;
        copy_bidirectional(&mut client, &mut TcpStream::connect(scorer).await?).await
    });
}

async fn reads_a_minute_later(source: &mut ScorerSampleSource) -> bool {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    source.read_after(0, PATIENCE).await.is_ok()
}

#[tokio::test]
async fn peer_with_a_new_unknown_certificate_fails_although_the_old_connection_works() {
    let peer = serve(NEVER, GrpcSettings::default()).await;
    let folder = tempfile::tempdir().expect("a folder");
    let (mut source, proxy) = connected_to_peer(&peer, folder.path()).await;

    let scorer = peer.address;
    tokio::spawn(async move {
        loop {
            forward_one(&proxy, &TlsSource::SelfSigned, scorer).await;
        }
    });

    // On a busy machine, a handshake can time out.
    for _ in 0..3 {
        if !reads_a_minute_later(&mut source).await {
            return;
        }
    }
    panic!("the new certificate was not noticed");
}

#[tokio::test]
async fn peer_that_refuses_new_connections_is_still_read_on_the_old_one() {
    let peer = serve(NEVER, GrpcSettings::default()).await;
    let folder = tempfile::tempdir().expect("a folder");
    let (mut source, proxy) = connected_to_peer(&peer, folder.path()).await;

    drop(proxy);

    assert!(reads_a_minute_later(&mut source).await);
}
