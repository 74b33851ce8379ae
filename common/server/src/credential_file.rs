//! Reads the files that list who is admitted: API keys and clients.
//!
//! A revoked credential must end, whatever else is wrong in its file. So a wrong line costs only its
//! own credential, and a file that stays blank, missing or unreadable admits nobody.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::config::{decode_text, decode_text_lossily, read_bounded};

/// Enough for a million keys.
pub(crate) const FILE_BYTES_MAX: u64 = 64 << 20;

/// How long a file may be blank or missing while it is overwritten.
const OVERWRITE_TIME: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// `EIO`, `ENOMEM`, `ENFILE` and `EMFILE`.
const SYSTEM_FAULTS: [i32; 4] = [5, 12, 23, 24];

/// A byte that is not UTF-8 spoils only its own line. A NUL byte makes the whole file unreadable.
pub fn read_blocking(path: &Path) -> io::Result<String> {
    let text = decode_text_lossily(&read_bounded(path, FILE_BYTES_MAX)?);
    decode_text(text.as_bytes())
}

/// As [`read_blocking`]. A file that hangs holds up no other task.
pub async fn read(path: &Path) -> io::Result<String> {
    let path = path.to_owned();
    spawn_blocking(move || read_blocking(&path)).await?
}

/// Repeats `read` until its result `is_complete`, or for as long as overwriting a file may take.
/// Otherwise a file that is blank for a moment would end all streams.
pub async fn retry_until<T, F: Future<Output = T>>(
    read: impl Fn() -> F,
    is_complete: impl Fn(&T) -> bool,
) -> T {
    let deadline = Instant::now() + OVERWRITE_TIME;
    loop {
        let is_last = Instant::now() >= deadline;
        let result = read().await;
        if is_last || is_complete(&result) {
            return result;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Whether the error says nothing about the file. It then revokes nothing, or a flood of connections
/// that takes all descriptors would lock everybody out.
#[must_use]
pub fn is_system_fault(error: &io::Error) -> bool {
    let is_listed = |code| SYSTEM_FAULTS.contains(&code);
    error.raw_os_error().is_some_and(is_listed)
        || matches!(
            error.kind(),
            ErrorKind::StaleNetworkFileHandle | ErrorKind::TimedOut
        )
}
