//! One TCP connection to a ZeroMQ socket, after the handshake.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

use super::frame::{encode_command, encode_message};
use super::handshake::{
    GREETING_BYTES, SocketType, check_greeting, check_greeting_start, check_ready, has_heartbeats,
    opening,
};
use super::heartbeat::{
    ConnectingSide, Heartbeat, HeartbeatAction, MessageOrHeartbeat, PING, PONG,
};
use super::{
    Decoder, Frames, Item, MemoryReservation, MessageLimits, SharedMemoryBudget, ZmtpError,
};
use crate::network::Socket;

/// Bytes of one read; large enough that a burst costs few calls.
const READ_BYTES: usize = 64 * 1024;

/// A larger message needs a reservation in the budget before more of it is read. A connection
/// without one therefore holds at most this plus one read. An engine's step that stores and evicts
/// 8,192 tokens takes half of this, so usual messages reuse the buffer.
const SMALL_BYTES: usize = 128 * 1024;

/// Time for a message from its first byte to its last, not counting the time that it waits for
/// memory here. Also the time for a write.
const MESSAGE_TIME: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct ZmtpConnection<S = Socket> {
    stream: S,
    decoder: Decoder,
    buffer: BytesMut,
    budget: SharedMemoryBudget,
    /// The reservation of the unfinished message, if it is large.
    reservation: Option<MemoryReservation>,
    /// The deadline of the unfinished message.
    deadline: Option<Instant>,
    heartbeat: Heartbeat,
}

#[derive(Debug)]
pub(crate) struct ReceivedFrames {
    pub(crate) frames: Frames,
    /// Held until the message is counted elsewhere; small ones have none.
    pub(crate) reservation: Option<MemoryReservation>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ZmtpConnection<S> {
    /// Performs the handshake within `timeout`. Large messages reserve memory in `budget`.
    pub(crate) async fn open(
        stream: S,
        kind: SocketType,
        limits: MessageLimits,
        budget: SharedMemoryBudget,
        timeout: Duration,
    ) -> Result<Self, ZmtpError> {
        let mut connection = Self {
            stream,
            decoder: Decoder::new(limits),
            buffer: BytesMut::new(),
            budget,
            reservation: None,
            deadline: None,
            heartbeat: Heartbeat::new(),
        };

        match tokio::time::timeout(timeout, connection.handshake(kind)).await {
            Ok(result) => result.map(|()| connection),
            Err(_) => Err(ZmtpError::HandshakeTimeout {
                seconds: timeout.as_secs(),
            }),
        }
    }

    async fn handshake(&mut self, kind: SocketType) -> Result<(), ZmtpError> {
        self.stream.write_all(&opening(kind.name())).await?;

        loop {
            check_greeting_start(&self.buffer)?;
            if self.buffer.len() >= GREETING_BYTES {
                break;
            }
            self.read_some().await?;
        }
        let mut greeting = [0; GREETING_BYTES];
        greeting.copy_from_slice(&self.buffer.split_to(GREETING_BYTES));
        check_greeting(&greeting)?;
        self.heartbeat.is_enabled = has_heartbeats(&greeting);

        match self.next_item().await? {
            Item::Command(body) => check_ready(kind, &body)?,
            Item::Message(_) => return Err(ZmtpError::Command),
        }
        self.decoder.greeted();
        Ok(())
    }

    /// Subscribes to topics that begin with `prefix`; empty means all.
    pub(crate) async fn subscribe(&mut self, prefix: &str) -> Result<(), ZmtpError> {
        let mut body = Vec::with_capacity(prefix.len() + 1);
        body.push(1);
        body.extend_from_slice(prefix.as_bytes());
        self.send(&[&body]).await
    }

    /// Sends one message.
    pub(crate) async fn send(&mut self, frames: &[&[u8]]) -> Result<(), ZmtpError> {
        let mut out = BytesMut::new();
        encode_message(frames, &mut out);
        self.write(&out).await
    }

    /// The next message. Heartbeats are answered, because libzmq hangs up otherwise; other commands
    /// are skipped.
    ///
    /// Not safe to cancel unless the connection is dropped too: the answer to a heartbeat may be
    /// half written.
    pub(crate) async fn receive(&mut self) -> Result<ReceivedFrames, ZmtpError> {
        loop {
            match self.next_item().await? {
                Item::Message(frames) => {
                    let reservation = self.reservation.take();
                    return Ok(ReceivedFrames {
                        frames,
                        reservation,
                    });
                }
                Item::Command(body) => self.answer_heartbeat(&body).await?,
            }
        }
    }

    /// As [`Self::receive`], with a sign of life about every second.
    pub(crate) async fn receive_or_sign(&mut self) -> Result<MessageOrHeartbeat, ZmtpError> {
        loop {
            if self.is_between_messages() {
                if let Some(time) = self.heartbeat.take_sign() {
                    return Ok(MessageOrHeartbeat::Alive(time));
                }

                // A read between messages is safe to cancel.
                let beat = tokio::select! {
                    biased;
                    beat = self.heartbeat.beat() => Some(beat),
                    length = read_into(&mut self.buffer, &mut self.stream) => match length? {
                        0 => return Err(ZmtpError::Closed),
                        _ => None,
                    },
                };
                if let Some(beat) = beat {
                    self.act_on(beat).await?;
                    continue;
                }
                self.heartbeat.received();
            }

            match self.next_item().await? {
                Item::Message(frames) => {
                    let reservation = self.reservation.take();
                    return Ok(MessageOrHeartbeat::Message(ReceivedFrames {
                        frames,
                        reservation,
                    }));
                }
                Item::Command(body) if body.starts_with(PONG) => {
                    self.heartbeat.answered(&body[PONG.len()..]);
                }
                Item::Command(body) => self.answer_heartbeat(&body).await?,
            }
        }
    }

    /// The frames of the messages that have been read together with the last one.
    pub(crate) fn buffered(&mut self) -> impl Iterator<Item = Frames> {
        std::iter::from_fn(|| self.decoder.next_message(&mut self.buffer))
    }

    /// Decides how long a silence may last, and which side ends it.
    pub(crate) fn set_recovery(&mut self, dialler: ConnectingSide, can_replay: bool) {
        self.heartbeat.dialler = dialler;
        self.heartbeat.can_replay = can_replay;
    }

    /// Awaits `work` without reading, and keeps the engine from giving the connection up.
    pub(crate) async fn keep_alive_during<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, ZmtpError> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                () = self.heartbeat.renewal_due() => self.act_on(HeartbeatAction::Ping).await?,
            }
        }
    }

    /// As [`Self::keep_alive_during`], for a long wait: fails when the engine has closed the connection.
    pub(crate) async fn hold_until<T>(
        &mut self,
        end: impl Future<Output = T>,
    ) -> Result<T, ZmtpError> {
        self.set_recovery(ConnectingSide::Engine, false);
        let mut end = pin!(end);
        loop {
            tokio::select! {
                biased;
                done = &mut end => return Ok(done),
                () = self.heartbeat.renewal_due() => {}
            }

            // The end of the stream is behind the unread messages, so only a write shows it.
            let ping = self.heartbeat.ping();
            self.send_command(&ping).await?;
        }
    }

    /// Asks the engine to close the connection. Its messages until then can still be received.
    pub(crate) async fn close_for_writing(&mut self) {
        self.heartbeat.is_enabled = false;
        self.stream.shutdown().await.ok();
    }

    async fn act_on(&mut self, beat: HeartbeatAction) -> Result<(), ZmtpError> {
        match beat {
            HeartbeatAction::Nothing => Ok(()),
            // An engine that has ended may have left messages, so the end is left to the reading.
            HeartbeatAction::Ping => {
                let ping = self.heartbeat.ping();
                match self.send_command(&ping).await {
                    Err(ZmtpError::Io(_)) => Ok(()),
                    sent => sent,
                }
            }
            HeartbeatAction::GiveUp(silence) => Err(ZmtpError::Silent {
                seconds: silence.as_secs(),
            }),
        }
    }

    fn is_between_messages(&self) -> bool {
        self.decoder.at_boundary() && self.buffer.is_empty()
    }

    async fn answer_heartbeat(&mut self, body: &[u8]) -> Result<(), ZmtpError> {
        let Some(context) = body.strip_prefix(PING).and_then(|rest| rest.get(2..)) else {
            return Ok(());
        };

        let mut pong = PONG.to_vec();
        pong.extend_from_slice(&context[..context.len().min(16)]);
        self.send_command(&pong).await
    }

    async fn send_command(&mut self, body: &[u8]) -> Result<(), ZmtpError> {
        let mut out = BytesMut::new();
        encode_command(body, &mut out);
        self.write(&out).await
    }

    /// Has a timeout, because a socket that reads nothing would hold a reservation for ever.
    async fn write(&mut self, out: &[u8]) -> Result<(), ZmtpError> {
        let writing = self.stream.write_all(out);
        match tokio::time::timeout(MESSAGE_TIME, writing).await {
            Ok(result) => Ok(result?),
            Err(_) => Err(ZmtpError::WriteTimeout {
                seconds: MESSAGE_TIME.as_secs(),
            }),
        }
    }

    async fn next_item(&mut self) -> Result<Item, ZmtpError> {
        loop {
            if let Some(item) = self.decoder.next(&mut self.buffer)? {
                if self.decoder.at_boundary() {
                    self.deadline = None;
                }
                if self.reservation.is_some() {
                    // Copies the remaining bytes, which would otherwise pin the large allocation.
                    self.buffer = BytesMut::from(&self.buffer[..]);
                }
                return Ok(item);
            }

            self.reserve_announced().await?;
            self.read_some().await?;
        }
    }

    /// Reserves memory for the announced message, and extends its deadline by the wait.
    async fn reserve_announced(&mut self) -> Result<(), ZmtpError> {
        let announced = self.decoder.announced();
        if announced <= SMALL_BYTES {
            return Ok(());
        }

        let since = Instant::now();
        let budget = self.budget.clone();
        let mut reservation = self.reservation.take();
        self.keep_alive_during(budget.grow(&mut reservation, announced))
            .await?;
        self.reservation = reservation;
        if let Some(deadline) = &mut self.deadline {
            *deadline += since.elapsed();
        }

        // The buffer grows in one step, because doubling could take twice the reserved memory.
        let missing = (announced + 2 * READ_BYTES).saturating_sub(self.buffer.len());
        self.buffer.reserve(missing);
        Ok(())
    }

    /// May read nothing, if a heartbeat is due within a message.
    async fn read_some(&mut self) -> Result<(), ZmtpError> {
        if self.is_between_messages() {
            return match read_into(&mut self.buffer, &mut self.stream).await? {
                0 => Err(ZmtpError::Closed),
                _ => Ok(()),
            };
        }

        let deadline = *self
            .deadline
            .get_or_insert_with(|| Instant::now() + MESSAGE_TIME);
        let read = tokio::select! {
            biased;
            () = self.heartbeat.renewal_due() => return self.act_on(HeartbeatAction::Ping).await,
            read = timeout_at(deadline, read_into(&mut self.buffer, &mut self.stream)) => read,
        };

        let length = read.map_err(|_| ZmtpError::MessageTimeout {
            bytes: self.decoder.announced(),
            seconds: MESSAGE_TIME.as_secs(),
        })??;
        match length {
            0 => Err(ZmtpError::Truncated),
            _ => Ok(()),
        }
    }
}

/// Safe to cancel.
///
/// A connection that waits between messages leaves its buffer to the thread's next reader. Idle
/// connections then hold no memory, and reads go to memory that is in the processor's cache.
async fn read_into(
    buffer: &mut BytesMut,
    stream: &mut (impl AsyncRead + Unpin),
) -> std::io::Result<usize> {
    thread_local! {
        static UNUSED: Cell<BytesMut> = Cell::default();
    }

    poll_fn(|context| {
        if buffer.capacity() == 0 {
            *buffer = UNUSED.take();
        }
        buffer.reserve(READ_BYTES);

        let read = pin!(stream.read_buf(&mut buffer.limit(READ_BYTES))).poll(context);
        if read.is_pending() && buffer.is_empty() {
            UNUSED.set(std::mem::take(buffer));
        }
        read
    })
    .await
}

#[cfg(test)]
mod tests;
