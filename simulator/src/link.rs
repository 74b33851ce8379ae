//! A PUB socket that connects to a subscriber and reconnects, as libzmq does for vLLM.
//!
//! It speaks ZMTP 3.0 itself, because no socket of the crate `zeromq` reports both the arrival of a
//! subscription and the end of its connection.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
const GREETING_LIMIT: Duration = Duration::from_secs(10);

/// Subscriptions and commands are short.
const FRAME_LIMIT: u64 = 64 << 10;

const MORE: u8 = 1;
const LONG: u8 = 2;
const COMMAND: u8 = 4;

pub(crate) type Frames = [Bytes; 3];

/// Publishes `messages` until the channel closes. As with any PUB socket, messages are lost while
/// there is no subscription.
pub(crate) async fn run(
    subscriber: String,
    mut messages: mpsc::Receiver<Frames>,
    subscribed: watch::Sender<bool>,
) {
    while !(messages.is_closed() && messages.is_empty()) {
        if let Ok(connection) = connect(&subscriber).await {
            serve(connection, &mut messages, &subscribed).await;
            subscribed.send_replace(false);
        } else {
            let discard = async { while messages.recv().await.is_some() {} };
            let _ = tokio::time::timeout(RECONNECT_PAUSE, discard).await;
        }
    }
}

/// Returns when the connection or the channel closes.
async fn serve(
    connection: TcpStream,
    messages: &mut mpsc::Receiver<Frames>,
    subscribed: &watch::Sender<bool>,
) {
    let (mut reader, mut writer) = connection.into_split();
    // Any subscription gets all messages: an engine has one topic.
    let read = async {
        while let Ok((flags, body)) = read_frame(&mut reader).await {
            if flags & COMMAND == 0
                && let Some(kind) = body.first()
            {
                subscribed.send_replace(*kind == 1);
            }
        }
    };
    let write = async {
        while let Some(message) = messages.recv().await {
            let is_subscribed = *subscribed.borrow();
            if is_subscribed && writer.write_all(&encode(&message)).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
}

/// Connects as a PUB socket and waits for a subscription. The caller writes with [`put_message`].
pub async fn subscribed(subscriber: &str) -> Result<TcpStream> {
    await_subscription(connect(subscriber).await?).await
}

/// The same for the next subscriber that connects to `listener`.
pub async fn accept_subscribed(listener: &TcpListener) -> Result<TcpStream> {
    let (mut connection, _) = tokio::time::timeout(GREETING_LIMIT, listener.accept()).await??;
    connection.set_nodelay(true)?;
    greet(&mut connection).await?;
    await_subscription(connection).await
}

async fn await_subscription(mut connection: TcpStream) -> Result<TcpStream> {
    read_frame(&mut connection)
        .await
        .context("wait for the subscription")?;
    Ok(connection)
}

async fn connect(subscriber: &str) -> Result<TcpStream> {
    let address = subscriber
        .strip_prefix("tcp://")
        .with_context(|| format!("{subscriber} does not begin with tcp://"))?;
    let mut connection = TcpStream::connect(address).await?;
    connection.set_nodelay(true)?;
    tokio::time::timeout(GREETING_LIMIT, greet(&mut connection)).await??;
    Ok(connection)
}

async fn greet(connection: &mut TcpStream) -> Result<()> {
    let mut greeting = [0_u8; 64];
    greeting[0] = 0xff;
    greeting[9] = 0x7f;
    greeting[10] = 3;
    greeting[12..16].copy_from_slice(b"NULL");
    connection.write_all(&greeting).await?;
    let mut theirs = [0_u8; 64];
    connection.read_exact(&mut theirs).await?;
    ensure!(
        theirs[0] == 0xff && theirs[10] >= 3,
        "the other side does not speak ZMTP 3"
    );
    let ready = b"\x05READY\x0bSocket-Type\0\0\0\x03PUB";
    let mut frame = BytesMut::new();
    put_frame(&mut frame, COMMAND, ready);
    connection.write_all(&frame).await?;
    let (flags, body) = read_frame(connection).await?;
    ensure!(
        flags & COMMAND != 0 && body.starts_with(b"\x05READY"),
        "the other side is not ready"
    );
    Ok(())
}

async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> Result<(u8, Vec<u8>)> {
    let flags = reader.read_u8().await?;
    let length = if flags & LONG == 0 {
        u64::from(reader.read_u8().await?)
    } else {
        reader.read_u64().await?
    };
    if length > FRAME_LIMIT {
        bail!("a subscriber sent a frame of {length} bytes");
    }
    let mut body = vec![0; usize::try_from(length)?];
    reader.read_exact(&mut body).await?;
    Ok((flags, body))
}

fn encode(message: &Frames) -> Bytes {
    let length: usize = message.iter().map(|frame| frame.len() + 9).sum();
    let mut out = BytesMut::with_capacity(length);
    let [topic, sequence, payload] = message;
    put_message(&mut out, topic, sequence, payload);
    out.freeze()
}

pub fn put_message(out: &mut BytesMut, topic: &[u8], sequence: &[u8], payload: &[u8]) {
    put_frame(out, MORE, topic);
    put_frame(out, MORE, sequence);
    put_frame(out, 0, payload);
}

fn put_frame(out: &mut BytesMut, flags: u8, body: &[u8]) {
    if let Ok(length) = u8::try_from(body.len()) {
        out.put_u8(flags);
        out.put_u8(length);
    } else {
        out.put_u8(flags | LONG);
        out.put_u64(body.len() as u64);
    }
    out.put_slice(body);
}
