//! The order in which a busy HTTP/1.1 server opens new connections.
//!
//! A client that times out closes its connection, and makes a new one for its next request. If a
//! server that has fallen behind opened connections in order of arrival, it would spend all its time
//! on clients that are about to leave, and never catch up. So it opens only a few between the
//! requests of its open connections, and the newest first.

use std::collections::VecDeque;
use std::time::Duration;

use futures::FutureExt;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{unconstrained, yield_now};
use tokio::time::Instant;

/// After this many connections, all other tasks get a turn.
const OPENED_AT_ONCE: usize = 8;

/// A TLS handshake takes as much CPU time as dozens of plain connections.
const HANDSHAKES_AT_ONCE: usize = 1;

/// The oldest connection begins each turn once it has waited this long. Otherwise a probe could wait
/// for a whole overload.
const LONG_WAIT: Duration = Duration::from_millis(300);

pub(super) struct AcceptBacklog {
    /// Accepted and not opened yet, oldest first.
    waiting: VecDeque<(TcpStream, Instant)>,
    /// Further connections stay in the system's queue, where they need no file descriptor.
    waiting_max: usize,
    opened_in_a_row: usize,
}

impl AcceptBacklog {
    pub(super) fn new(waiting_max: usize) -> Self {
        Self {
            waiting: VecDeque::new(),
            waiting_max,
            opened_in_a_row: 0,
        }
    }

    /// The connection to open next, or `None` if none waits.
    pub(super) async fn take(
        &mut self,
        listener: &TcpListener,
        uses_tls: bool,
    ) -> Option<TcpStream> {
        let at_once = if uses_tls {
            HANDSHAKES_AT_ONCE
        } else {
            OPENED_AT_ONCE
        };
        if self.opened_in_a_row >= at_once {
            yield_now().await;
            self.opened_in_a_row = 0;

            if let Some(oldest) = self.take_long_waiting() {
                return Some(oldest);
            }
        }

        // The caller reports errors, when it waits for a connection.
        while self.waiting.len() < self.waiting_max
            && let Some(Ok((tcp, _))) = unconstrained(listener.accept()).now_or_never()
        {
            self.waiting.push_back((tcp, Instant::now()));
        }

        let Some((newest, _)) = self.waiting.pop_back() else {
            self.opened_in_a_row = 0;
            return None;
        };
        self.opened_in_a_row += 1;
        Some(newest)
    }

    /// Also closes the oldest connections, as far as their clients have left.
    fn take_long_waiting(&mut self) -> Option<TcpStream> {
        while has_client_left(&self.waiting.front()?.0) {
            self.waiting.pop_front();
        }

        let (_, accepted_at) = self.waiting.front()?;
        if accepted_at.elapsed() < LONG_WAIT {
            return None;
        }
        self.waiting.pop_front().map(|(tcp, _)| tcp)
    }
}

/// Makes no system call, but reads what the runtime has last seen of the socket.
fn has_client_left(tcp: &TcpStream) -> bool {
    let readiness = unconstrained(tcp.ready(Interest::READABLE)).now_or_never();
    matches!(readiness, Some(Ok(readiness)) if readiness.is_read_closed())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The order in which 24 clients are served, if the first four have left and each takes `time`.
    async fn order_of_clients(time: Duration) -> Vec<usize> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut clients = Vec::new();
        for _ in 0..24 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        let addresses = Vec::from_iter(clients.iter().map(|tcp| tcp.local_addr().unwrap()));
        clients.drain(..4);

        let mut backlog = AcceptBacklog::new(100);
        let mut order = Vec::new();
        while let Some(tcp) = backlog.take(&listener, false).await {
            order.extend(
                addresses
                    .iter()
                    .position(|client| *client == tcp.peer_addr().unwrap()),
            );
            tokio::time::advance(time).await;
        }
        order
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_opens_the_newest_connections_first_and_skips_clients_that_have_left() {
        let order = order_of_clients(Duration::ZERO).await;

        assert_eq!(order, Vec::from_iter((4..24).rev()));
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_opens_one_long_waiting_connection_in_each_turn() {
        let order = order_of_clients(LONG_WAIT).await;

        assert_eq!(order[7..], [16, 4, 15, 14, 13, 12, 11, 10, 9, 8, 5, 7, 6]);
    }
}
