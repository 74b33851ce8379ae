//! Keeps the reading of a long message from delaying other requests.

use std::sync::LazyLock;
use std::thread::available_parallelism;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

/// Reading a shorter message takes a few milliseconds at worst.
pub const SHORT_MESSAGE_BYTES: usize = 256 << 10;

/// One for each core.
static PARSERS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(available_parallelism().map_or(1, usize::from)));

tokio::task_local! {
    /// Set while the thread has a permit of [`PARSERS`].
    static IS_PARSING: ();
}

/// Runs `read` for a message of this size. For a long one, the thread first passes its other tasks and
/// its sockets to another thread.
pub fn read_message<T>(bytes: usize, read: impl FnOnce() -> T) -> T {
    match runtime_to_leave(bytes) {
        Some(_) => block_in_place(read),
        None => read(),
    }
}

/// As [`read_message`], but only one long message for each core is parsed at a time, because each
/// takes several times its size. The caller may have to wait, so it must hold no lock.
pub fn parse_message<T>(bytes: usize, parse: impl FnOnce() -> T) -> T {
    match runtime_to_leave(bytes) {
        Some(runtime) if IS_PARSING.try_get().is_err() => block_in_place(|| {
            let _permit = runtime.block_on(PARSERS.acquire());
            IS_PARSING.sync_scope((), parse)
        }),
        _ => parse(),
    }
}

/// `None` for a short message, and for a runtime that has no other thread.
fn runtime_to_leave(bytes: usize) -> Option<Handle> {
    if bytes <= SHORT_MESSAGE_BYTES {
        return None;
    }
    let runtime = Handle::try_current().ok()?;
    (runtime.runtime_flavor() == RuntimeFlavor::MultiThread).then_some(runtime)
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

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn parsing_a_long_message_takes_one_permit_however_it_nests() {
        let all = PARSERS.available_permits();
        let parse = |inner: &dyn Fn() -> usize| parse_message(SHORT_MESSAGE_BYTES + 1, inner);

        let free = parse(&|| parse(&|| PARSERS.available_permits()));

        assert_eq!((free, PARSERS.available_permits()), (all - 1, all));
    }
}
