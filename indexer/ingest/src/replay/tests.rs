use proto_model::{Endpoint, Rank};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::zmtp::opening;

fn replayer(
    queue_bytes: usize,
    timeout: Duration,
) -> (Replayer, mpsc::Receiver<ReplayUpdateEnvelope>) {
    let settings = IngestSettings {
        message_bytes: 1 << 20,
        queue_bytes: Some(common_server::config::ByteSize(queue_bytes as u64)),
        parallel_replays: 1,
        replay_timeout: timeout,
        ..IngestSettings::default()
    };
    let payloads = PayloadDecodeSettings {
        limits: crate::decode::DecodeLimits::default(),
        keep_originals: Default::default(),
    };
    Replayer::new(
        &settings,
        payloads,
        TaskTracker::new(),
        CancellationToken::new(),
    )
}

fn publisher() -> Arc<Publisher> {
    Arc::new(Publisher {
        endpoint: Endpoint::new("c", "e").unwrap(),
        rank: Rank(0),
    })
}

const REQUEST: ReplayRequest = ReplayRequest {
    run: 1,
    from: 0,
    failures: 0,
};

/// `["", sequence, payload]` of an empty batch.
fn answer(sequence: u64) -> Vec<u8> {
    let mut bytes = vec![1, 0, 1, 8];
    bytes.extend_from_slice(&sequence.to_be_bytes());
    bytes.extend_from_slice(&[0, 3, 0x92, 0x01, 0x90]);
    bytes
}

const END: [u8; 14] = [
    1, 0, 1, 8, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0,
];

async fn listen() -> (TcpListener, TcpAddress, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, TcpAddress::new("127.0.0.1", port).unwrap(), port)
}

#[tokio::test]
async fn stalled_handshakes_do_not_block_other_replays() {
    let (replayer, mut replayed) = replayer(1 << 20, Duration::from_secs(3600));
    let (good, address, port) = listen().await;

    let mut silent = Vec::new();
    for number in 2..6 {
        let host = format!("127.0.0.{number}");
        let listener = TcpListener::bind((host.as_str(), port)).await.unwrap();
        let address = TcpAddress::new(&host, port).unwrap();
        let run = replayer.clone().run(publisher(), address, REQUEST);
        let task = tokio::spawn(run);
        silent.push((listener.accept().await.unwrap(), task));
    }

    let serve = async {
        let (mut stream, _) = good.accept().await.unwrap();
        stream.write_all(&opening("ROUTER")).await.unwrap();
        let mut seen = [0; 64 + 30 + 12];
        stream.read_exact(&mut seen).await.unwrap();
        stream.write_all(&answer(0)).await.unwrap();
        stream.write_all(&END).await.unwrap();
        stream
    };

    let run = replayer.clone().run(publisher(), address, REQUEST);
    let ((), _stream) = tokio::join!(run, serve);

    let first = replayed.recv().await.unwrap();
    assert!(matches!(first.update, ReplayUpdate::Message(..)));
    let last = replayed.recv().await.unwrap();
    assert!(matches!(
        last.update,
        ReplayUpdate::Ended(ReplayEnd::Complete)
    ));
    for (_, task) in silent {
        assert!(!task.is_finished());
        task.abort();
    }
}

/// An engine that sends 1,000 messages, one in each interval.
async fn slow(every: Duration) -> tokio::io::DuplexStream {
    let (ours, mut theirs) = tokio::io::duplex(1 << 16);
    tokio::spawn(async move {
        theirs.write_all(&opening("ROUTER")).await?;
        for sequence in 0..1000 {
            theirs.write_all(&answer(sequence)).await?;
            tokio::time::sleep(every).await;
        }
        theirs.write_all(&END).await?;
        // Keep the stream open without reading it.
        std::future::pending::<std::io::Result<()>>().await
    });
    ours
}

async fn read(replayer: &Replayer, stream: tokio::io::DuplexStream) -> Result<(), ReplayError> {
    let (limits, budget) = (replayer.limits, replayer.receiving.clone());
    let kind = SocketType::Dealer;
    let opening = ZmtpConnection::open(stream, kind, limits, budget, replayer.timeout);
    let mut connection = opening.await.unwrap();
    replayer
        .read_replay(&mut connection, &publisher(), REQUEST)
        .await
}

#[tokio::test(start_paused = true)]
async fn trickling_replay_times_out() {
    let (replayer, mut replayed) = replayer(1 << 20, Duration::from_secs(5));
    let stream = slow(Duration::from_secs(1)).await;
    let error = read(&replayer, stream).await.unwrap_err();
    assert!(matches!(error, ReplayError::Silence(_)));
    let mut brought = 0;
    while replayed.try_recv().is_ok() {
        brought += 1;
    }
    assert!((2..10).contains(&brought), "{brought}");
}

#[tokio::test(start_paused = true)]
async fn replay_queue_is_bounded_in_bytes() {
    // Four messages of a KiB at most each.
    let (replayer, mut replayed) = replayer(4096, Duration::from_secs(5));
    let stream = slow(Duration::ZERO).await;
    let mut asking = Box::pin(read(&replayer, stream));

    // Far longer than the engine may be silent: back-pressure must not count against the engine.
    let wait = tokio::time::timeout(Duration::from_secs(600), asking.as_mut());
    assert!(wait.await.is_err());
    assert_eq!(replayed.len(), 4);

    drop(replayed.recv().await);
    let wait = tokio::time::timeout(Duration::from_secs(1), asking.as_mut());
    assert!(wait.await.is_err());
    assert_eq!(replayed.len(), 4);
}
