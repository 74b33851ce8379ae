//! Keeps the reading of a long message from delaying other requests.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Reading a shorter message takes a few milliseconds at worst.
pub const SHORT_MESSAGE_BYTES: usize = 256 << 10;

/// Runs `read` for a message of this size. For a long one, the thread first passes its other tasks and
/// its sockets to another thread, which a runtime with a single thread cannot do.
pub fn read_message<T>(bytes: usize, read: impl FnOnce() -> T) -> T {
    let has_threads = |runtime: Handle| runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
    if bytes > SHORT_MESSAGE_BYTES && Handle::try_current().is_ok_and(has_threads) {
        tokio::task::block_in_place(read)
    } else {
        read()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_long_message_is_read() {
        let reading = tokio::spawn(async {
            let (sender, receiver) = sync_channel(1);
            tokio::spawn(async move { sender.send(()) });

            let wait = || receiver.recv_timeout(Duration::from_secs(20));
            read_message(SHORT_MESSAGE_BYTES + 1, wait)
        });

        assert_eq!(reading.await.unwrap(), Ok(()));
    }
}
