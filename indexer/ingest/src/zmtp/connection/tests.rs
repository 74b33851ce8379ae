use tokio::io::DuplexStream;

use super::*;

const LIMITS: MessageLimits = MessageLimits {
    message_bytes: 16 << 20,
    frames: 16,
};
const MIB: usize = 1 << 20;

fn header(flags: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![flags];
    bytes.extend_from_slice(&(length as u64).to_be_bytes());
    bytes
}

async fn open(budget: &SharedMemoryBudget) -> (ZmtpConnection<DuplexStream>, DuplexStream) {
    let (ours, mut theirs) = tokio::io::duplex(MIB * 3 / 4);
    theirs.write_all(&opening("PUB")).await.unwrap();
    let timeout = Duration::from_secs(10);
    let opening = ZmtpConnection::open(ours, SocketType::Sub, LIMITS, budget.clone(), timeout);
    (opening.await.unwrap(), theirs)
}

#[tokio::test(start_paused = true)]
async fn oversized_ready_command_is_refused_from_its_header() {
    let (ours, mut theirs) = tokio::io::duplex(MIB);
    theirs
        .write_all(&opening("PUB")[..GREETING_BYTES])
        .await
        .unwrap();
    theirs.write_all(&header(6, 10_000)).await.unwrap();

    let timeout = Duration::from_secs(10);
    let opening = ZmtpConnection::open(
        ours,
        SocketType::Sub,
        LIMITS,
        SharedMemoryBudget::new(MIB),
        timeout,
    );
    let error = opening.await.unwrap_err();

    assert!(matches!(error, ZmtpError::TooLarge { limit: 8192, .. }));
}

#[tokio::test(start_paused = true)]
async fn large_messages_share_one_budget() {
    let budget = SharedMemoryBudget::new(MIB);
    let (mut first, mut first_peer) = open(&budget).await;
    let (mut second, mut second_peer) = open(&budget).await;
    let frame = [header(2, MIB), vec![7; MIB]].concat();
    first_peer.write_all(&frame[..MIB / 2]).await.unwrap();
    let mut receiving = Box::pin(first.receive());
    assert!(futures::poll!(receiving.as_mut()).is_pending());
    assert_eq!(budget.free(), 0);
    // The second has begun its message, and its time runs.
    second_peer.write_all(&[1, 1, 5]).await.unwrap();
    let mut waiting = Box::pin(second.receive());
    assert!(futures::poll!(waiting.as_mut()).is_pending());
    let mut sending = Box::pin(second_peer.write_all(&frame));

    first_peer.write_all(&frame[MIB / 2..]).await.unwrap();
    let received = receiving.await.unwrap();
    assert_eq!(budget.free(), 0, "until the message is handed over");
    let both = async { tokio::join!(waiting.as_mut(), sending.as_mut()) };
    let early = tokio::time::timeout(MESSAGE_TIME * 2, both).await;
    assert!(early.is_err(), "read on without room");
    drop(received);
    let (received, sent) = tokio::join!(waiting, sending);
    assert!(sent.is_ok());
    let received = received.expect("waiting for room costs the sender no time");
    assert_eq!(received.frames[1].len(), MIB);
    drop(received);
    assert_eq!(budget.free(), MIB);
    for connection in [&first, &second] {
        let kept = connection.buffer.capacity();
        assert!(kept <= 2 * READ_BYTES, "{kept}");
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_message_times_out_and_releases_its_budget() {
    let budget = SharedMemoryBudget::new(MIB);
    let (mut connection, mut peer) = open(&budget).await;
    peer.write_all(&header(2, MIB)).await.unwrap();
    let drip = tokio::spawn(async move {
        while peer.write_all(&[0; 100]).await.is_ok() {
            tokio::time::sleep(MESSAGE_TIME / 10).await;
        }
    });

    let error = connection.receive().await.unwrap_err();
    assert!(matches!(
        error,
        ZmtpError::MessageTimeout { bytes: MIB, .. }
    ));

    drop(connection);
    assert_eq!(budget.free(), MIB);
    drip.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn heartbeats_do_not_extend_the_message_timeout() {
    let (mut connection, mut peer) = open(&SharedMemoryBudget::new(MIB)).await;
    // A first frame of two, then nothing but heartbeats.
    peer.write_all(&[1, 1, 0]).await.unwrap();
    let beats = tokio::spawn(async move {
        while peer.write_all(b"\x04\x07\x04PING\x00\x64").await.is_ok() {
            tokio::time::sleep(MESSAGE_TIME / 3).await;
        }
    });

    let error = connection.receive().await.unwrap_err();
    assert!(matches!(error, ZmtpError::MessageTimeout { .. }));

    drop(connection);
    beats.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn message_timeout_does_not_apply_between_messages() {
    let (mut connection, mut peer) = open(&SharedMemoryBudget::new(MIB)).await;
    peer.write_all(&[0, 1, 9, 0]).await.unwrap();
    assert_eq!(connection.receive().await.unwrap().frames[0][..], [9]);
    peer.write_all(&[1, 8]).await.unwrap();
    assert_eq!(connection.receive().await.unwrap().frames[0][..], [8]);
    let late = tokio::time::timeout(MESSAGE_TIME * 10, connection.receive());
    assert!(late.await.is_err());
    peer.write_all(&[0, 1, 7]).await.unwrap();
    assert_eq!(connection.receive().await.unwrap().frames[0][..], [7]);
}

#[tokio::test(start_paused = true)]
async fn large_message_buffer_stays_within_its_budget() {
    let (mut connection, mut peer) = open(&SharedMemoryBudget::new(MIB)).await;
    let frame = [header(2, MIB), vec![7; MIB - 10]].concat();
    let both = async { tokio::join!(connection.receive(), peer.write_all(&frame)) };
    assert!(tokio::time::timeout(MESSAGE_TIME / 2, both).await.is_err());
    assert!(connection.buffer.len() > MIB - 10);
    let taken = connection.buffer.capacity();
    assert!(taken <= MIB + 3 * READ_BYTES, "{taken}");
}

/// The bodies of the commands that the peer has got since the handshake.
async fn commands(peer: &mut DuplexStream) -> Vec<Vec<u8>> {
    let mut bytes = BytesMut::with_capacity(MIB);
    peer.read_buf(&mut bytes).await.unwrap();
    let mut bytes = bytes.split_off(opening("SUB").len());

    let mut decoder = Decoder::new(LIMITS);
    decoder.greeted();
    let mut bodies = Vec::new();
    while let Some(Item::Command(body)) = decoder.next(&mut bytes).unwrap() {
        bodies.push(body.to_vec());
    }
    bodies
}

#[tokio::test(start_paused = true)]
async fn heartbeat_has_a_ttl_only_if_the_engine_dialled() {
    for (dialler, can_replay, tenths) in [
        (ConnectingSide::Ingestor, true, 0_u16),
        (ConnectingSide::Engine, true, 150),
        (ConnectingSide::Engine, false, 600),
    ] {
        let (mut connection, mut peer) = open(&SharedMemoryBudget::new(MIB)).await;
        connection.heartbeat.is_enabled = true;
        connection.set_recovery(dialler, can_replay);

        let receiving = tokio::time::timeout(Duration::from_secs(1), connection.receive_or_sign());
        receiving.await.unwrap_err();
        assert_eq!(commands(&mut peer).await[0][5..7], tenths.to_be_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeats_continue_while_waiting_for_data_or_memory() {
    // A message, the rest of one, and memory for a large one.
    for sent in [vec![], vec![1, 1, 0], header(2, MIB)] {
        let budget = SharedMemoryBudget::new(MIB);
        let _taken = budget.try_take(MIB);
        let (mut connection, mut peer) = open(&budget).await;
        connection.heartbeat.is_enabled = true;
        connection.set_recovery(ConnectingSide::Engine, true);
        peer.write_all(&sent).await.unwrap();

        let receiving = tokio::time::timeout(Duration::from_secs(20), connection.receive_or_sign());
        receiving.await.unwrap_err();
        assert!(commands(&mut peer).await.len() >= 19, "{sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_pong_proves_liveness_only_at_the_time_of_its_ping() {
    let start = Instant::now();
    let (mut connection, mut peer) = open(&SharedMemoryBudget::new(MIB)).await;
    connection.heartbeat.is_enabled = true;
    connection.set_recovery(ConnectingSide::Engine, false);

    let full_queue = tokio::time::sleep(Duration::from_secs(300));
    connection.keep_alive_during(full_queue).await.unwrap();
    let pings = commands(&mut peer).await;
    assert!(pings.len() >= 299);

    let mut answer = BytesMut::new();
    encode_command(&[PONG, &pings[9][7..]].concat(), &mut answer);
    peer.write_all(&answer).await.unwrap();
    let sign = connection.receive_or_sign().await.unwrap();
    assert!(
        matches!(sign, MessageOrHeartbeat::Alive(time) if (time - start).as_secs() == 10),
        "{sign:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn buffered_read_stops_at_a_command_or_an_incomplete_or_invalid_message() {
    let message = |number| vec![1, 1, 0, 0, 1, number];
    let ping = b"\x04\x07\x04PING\x00\x64".to_vec();
    let (mut connection, mut peer) = open(&SharedMemoryBudget::new(MIB)).await;
    let mut next_burst = async || -> Result<Vec<u8>, ZmtpError> {
        let first = connection.receive().await?.frames;
        let burst = std::iter::once(first).chain(connection.buffered());
        Ok(burst.map(|frames| frames[1][0]).collect())
    };

    let sent = [
        message(1),
        message(2),
        ping,
        message(3),
        message(4),
        message(5),
    ]
    .concat();
    let (now, later) = sent.split_at(sent.len() - 1);
    peer.write_all(now).await.unwrap();
    assert_eq!(next_burst().await.unwrap(), [1, 2]);
    assert_eq!(next_burst().await.unwrap(), [3, 4]);

    let with_unknown_flag = [1, 1, 0, 0x80, 1, 7];
    let sent = [later, &message(6), &with_unknown_flag].concat();
    peer.write_all(&sent).await.unwrap();
    assert_eq!(next_burst().await.unwrap(), [5, 6]);
    assert!(matches!(next_burst().await, Err(ZmtpError::Flags { .. })));
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_holds_no_buffer() {
    let (mut connection, mut peer) = open(&SharedMemoryBudget::new(MIB)).await;
    peer.write_all(&[0, 1, 9]).await.unwrap();
    connection.receive().await.unwrap();

    assert!(futures::poll!(pin!(connection.receive())).is_pending());
    assert_eq!(connection.buffer.capacity(), 0);
}
