//! The part of ZMTP 3.0 that an ingestor needs, with a limit on everything.
//!
//! An ingestor accepts any sender, so no input may make it allocate without bound, block it, or end
//! the process. The protocol is ZMTP 3.0 with the NULL mechanism over TCP
//! (<https://rfc.zeromq.org/spec/23/>): a SUB that binds or connects, and a DEALER that asks for
//! replays. Of 3.1 it has the heartbeats. `docs/contributing/architecture.md` says why no library is used.
//!
//! Lengths are checked when they are announced, and a sender that breaks a limit loses only its own
//! connection. Large messages of all connections share `ingest.queue_bytes`. A sender that
//! announces them repeatedly delays other large messages by 30 s at a time, but no small ones.

mod connection;
mod frame;
mod handshake;
mod heartbeat;

use std::io;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use connection::{ReceivedFrames, ZmtpConnection};
pub(crate) use frame::{Decoder, Frames, Item, MessageLimits};
#[cfg(test)]
pub(crate) use frame::{encode_command, encode_message};
pub(crate) use handshake::SocketType;
#[cfg(test)]
pub(crate) use handshake::opening;
pub(crate) use heartbeat::{ConnectingSide, MessageOrHeartbeat};

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ZmtpError {
    #[error("connection failed")]
    Io(#[from] io::Error),
    #[error("peer closed the connection")]
    Closed,
    #[error("peer closed the connection within a message")]
    Truncated,
    #[error("no ZMTP handshake within {seconds} s")]
    HandshakeTimeout { seconds: u64 },
    #[error("message of {bytes} bytes or more not finished within {seconds} s")]
    MessageTimeout { bytes: usize, seconds: u64 },
    #[error("peer takes nothing for {seconds} s")]
    WriteTimeout { seconds: u64 },
    #[error("peer has answered no heartbeat for {seconds} s")]
    Silent { seconds: u64 },
    #[error("not a ZMTP greeting; is the peer a ZeroMQ socket?")]
    Greeting,
    #[error("peer speaks ZMTP {major}; 3.0 or newer is needed")]
    Version { major: u8 },
    #[error("peer asks for another security mechanism than NULL")]
    Mechanism,
    #[error("peer is a {seen:?} socket; expected {expected}")]
    SocketType {
        seen: String,
        expected: &'static str,
    },
    #[error("malformed or unexpected command")]
    Command,
    #[error("frame flags {flags:#04x} are not valid")]
    Flags { flags: u8 },
    #[error("message or command of at least {bytes} bytes exceeds the limit of {limit}")]
    TooLarge { bytes: u64, limit: usize },
    #[error("message has more than {limit} frames")]
    TooManyFrames { limit: usize },
}

impl ZmtpError {
    /// The name used in metrics.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Io(_) | Self::Silent { .. } => "io",
            Self::Closed => "closed",
            Self::Truncated => "truncated",
            Self::HandshakeTimeout { .. } => "handshake_timeout",
            Self::MessageTimeout { .. } | Self::WriteTimeout { .. } => "message_timeout",
            Self::Greeting | Self::Version { .. } | Self::Mechanism => "greeting",
            Self::SocketType { .. } => "socket_type",
            Self::Command | Self::Flags { .. } => "protocol",
            Self::TooLarge { .. } | Self::TooManyFrames { .. } => "too_large",
        }
    }
}

/// A memory budget that several tasks share, granted in KiB, first come, first served.
#[derive(Debug, Clone)]
pub(crate) struct SharedMemoryBudget {
    kib: Arc<Semaphore>,
    total: u32,
}

/// A reservation in a budget, released on drop.
#[derive(Debug)]
pub(crate) struct MemoryReservation(OwnedSemaphorePermit);

impl MemoryReservation {
    pub(crate) fn bytes(&self) -> usize {
        self.0.num_permits() * 1024
    }

    /// Takes `parts` of `all` equal parts out of this reservation.
    pub(crate) fn split_off(&mut self, parts: usize, all: usize) -> Self {
        let kib = self.0.num_permits() * parts / all;
        Self(self.0.split(kib).expect("the parts are at most all"))
    }
}

impl SharedMemoryBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        let total = kib(bytes);
        Self {
            kib: Arc::new(Semaphore::new(total as usize)),
            total,
        }
    }

    /// Reserves `bytes` without waiting. A request larger than the budget takes the whole budget,
    /// so that every request can succeed.
    pub(crate) fn try_take(&self, bytes: usize) -> Option<MemoryReservation> {
        let kib = kib(bytes).min(self.total);
        let permit = Arc::clone(&self.kib).try_acquire_many_owned(kib);
        permit.ok().map(MemoryReservation)
    }

    /// Waits until `bytes` can be reserved. Never `None`, because the semaphore is never closed.
    pub(crate) async fn take(&self, bytes: usize) -> Option<MemoryReservation> {
        let kib = kib(bytes).min(self.total);
        let permit = Arc::clone(&self.kib).acquire_many_owned(kib).await;
        permit.ok().map(MemoryReservation)
    }

    /// Makes `reservation` enough for `bytes`, waiting if it must grow.
    pub(crate) async fn grow(&self, reservation: &mut Option<MemoryReservation>, bytes: usize) {
        let wanted = kib(bytes).min(self.total) as usize;
        let held = reservation
            .as_ref()
            .map_or(0, |reservation| reservation.0.num_permits());
        if wanted <= held {
            return;
        }

        let Some(more) = self.take((wanted - held) * 1024).await else {
            return;
        };
        match reservation {
            Some(reservation) => reservation.0.merge(more.0),
            None => *reservation = Some(more),
        }
    }

    #[cfg(test)]
    pub(crate) fn free(&self) -> usize {
        self.kib.available_permits() * 1024
    }
}

/// Bytes in whole KiB, at least one and at most what a semaphore can count.
fn kib(bytes: usize) -> u32 {
    let most = u32::try_from(Semaphore::MAX_PERMITS).unwrap_or(u32::MAX);
    u32::try_from(bytes.div_ceil(1024).max(1)).map_or(most, |kib| kib.min(most))
}
