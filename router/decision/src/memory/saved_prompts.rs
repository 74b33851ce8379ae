//! Saves which endpoint computed which prompt, so that conversations stay with their engines
//! when a process restarts with an empty index.
//!
//! The file has a line per prompt and no prompt text:
//! ```text
//! TIME ENDPOINT ENGINE_START HASH HASH ...
//! ```
//! Times are milliseconds since 1970, `ENGINE_START` is 0 if unknown, and the hashes are those of
//! [`prompt_hashes`](crate::request::prompt_hashes) in hexadecimal. The file is only a hint.
//! It is never synced, and lines that cannot be read are skipped with a warning.

use std::fmt::{self, Write as _};
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use common_server::private_files;
use pool_monitor::EngineId;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Placement;
use super::prefixes::{CONFIRMED_TTL, ConfirmedPrefix, PrefixMemory};

/// A killed process loses the prompts of this much time.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);

/// Prompts that wait to be saved. Further ones are not saved.
const UNSAVED_MAX: usize = 8192;

/// Each turn of a conversation repeats the hashes of the turns before. A line therefore has only a sample of
/// so many, and then the last ones, which the next turn is found by.
const SAMPLED_HASHES: usize = 64;
const LAST_HASHES: usize = 4;

/// A longer file is rotated. This size holds as many hashes as the picker keeps in memory.
const FILE_BYTES: u64 = 8 << 20;

/// Reads the prompts that an earlier process saved in `file`, which blocks. The future saves further
/// ones until `stop`.
pub(crate) fn restore_and_save(
    memory: &PrefixMemory,
    file: PathBuf,
    stop: CancellationToken,
) -> impl Future<Output = ()> + Send + use<> {
    let (restored, damaged_lines) = read(&file, WallClockAnchor::now());
    if damaged_lines > 0 {
        tracing::warn!(
            file = %file.display(),
            damaged_lines,
            "saved conversations cannot be read, so their session affinity may break once"
        );
    }

    let prompts = restored.len();
    tracing::info!(file = %file.display(), prompts, "conversations of the last hour are kept");
    for prompt in restored {
        memory.restore(&prompt);
    }

    let (unsaved, queue) = mpsc::channel(UNSAVED_MAX);
    memory.unsaved.get_or_init(|| unsaved);
    save(file.into(), queue, stop)
}

async fn save(
    file: Arc<Path>,
    mut queue: mpsc::Receiver<ConfirmedPrefix>,
    stop: CancellationToken,
) {
    let mut has_failed = false;
    while !stop.is_cancelled() {
        // A stop ends the pause early, so that the last prompts are saved too.
        stop.run_until_cancelled(tokio::time::sleep(SAVE_INTERVAL))
            .await;

        let waiting = queue.len();
        if waiting == 0 {
            continue;
        }
        let mut prompts = Vec::new();
        queue.recv_many(&mut prompts, waiting).await;

        let path = Arc::clone(&file);
        let task =
            tokio::task::spawn_blocking(move || append(&path, &prompts, WallClockAnchor::now()));
        let saved = task.await.unwrap_or_else(|error| Err(error.into()));

        if let Err(error) = &saved
            && !has_failed
        {
            tracing::warn!(
                file = %file.display(),
                %error,
                "conversations are not saved, so a restart may break their session affinity: make \
                 room there, or set TMPDIR or --data"
            );
        }
        has_failed = saved.is_err();
    }
}

fn append(file: &Path, prompts: &[ConfirmedPrefix], clock: WallClockAnchor) -> io::Result<()> {
    let mut lines = String::new();
    for prompt in prompts {
        write_line(&mut lines, prompt, clock).map_err(io::Error::other)?;
    }

    let mut open = private_files::options()
        .create(true)
        .append(true)
        .open(file)?;
    open.write_all(lines.as_bytes())?;

    if open.metadata()?.len() > FILE_BYTES {
        fs::rename(file, older(file))?;
    }
    Ok(())
}

fn write_line(lines: &mut String, prompt: &ConfirmedPrefix, clock: WallClockAnchor) -> fmt::Result {
    // The newline comes first, to terminate a line that a crash cut short.
    write!(lines, "\n{}", clock.unix_ms(prompt.confirmed_at))?;

    let Placement { engine, rank } = prompt.endpoint;
    write!(lines, " {}", engine.address)?;
    if engine.url != 0 || rank.is_some() {
        let rank = rank.map(|rank| rank.to_string()).unwrap_or_default();
        write!(lines, "/{}/{rank}", engine.url)?;
    }

    write!(lines, " {}", prompt.process_start_ms.unwrap_or(0))?;

    let (earlier, last) = prompt
        .hashes
        .split_at(prompt.hashes.len().saturating_sub(LAST_HASHES));
    let stride = earlier.len().div_ceil(SAMPLED_HASHES).max(1);
    for hash in earlier.iter().step_by(stride).chain(last) {
        write!(lines, " {hash:x}")?;
    }
    Ok(())
}

/// The unexpired prompts, oldest first, and the number of damaged lines.
fn read(file: &Path, clock: WallClockAnchor) -> (Vec<ConfirmedPrefix>, usize) {
    let mut prompts = Vec::new();
    let mut damaged_lines = 0;

    for file in [&older(file), file] {
        let bytes = fs::read(file).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        for line in text.lines().filter(|line| !line.is_empty()) {
            match parse(line, clock) {
                Some(unexpired) => prompts.extend(unexpired),
                None => damaged_lines += 1,
            }
        }
    }
    (prompts, damaged_lines)
}

/// `None` if the line is damaged, and `Some(None)` if its prompt has expired.
fn parse(line: &str, clock: WallClockAnchor) -> Option<Option<ConfirmedPrefix>> {
    let mut words = line.split(' ');
    let unix_ms = words.next()?.parse().ok()?;
    let endpoint = parse_endpoint(words.next()?)?;
    let start_ms: u64 = words.next()?.parse().ok()?;
    let hashes = words
        .map(|hash| u64::from_str_radix(hash, 16).ok())
        .collect::<Option<_>>()?;

    Some(clock.recent(unix_ms).map(|confirmed_at| ConfirmedPrefix {
        confirmed_at,
        endpoint,
        process_start_ms: (start_ms > 0).then_some(start_ms),
        hashes,
    }))
}

/// Reads `ADDRESS` or `ADDRESS/URL_HASH/RANK`, where the rank may be empty.
fn parse_endpoint(word: &str) -> Option<Placement> {
    let mut parts = word.split('/');
    let engine = EngineId {
        address: parts.next()?.parse().ok()?,
        url: parts.next().map_or(Ok(0), str::parse).ok()?,
    };

    let rank = parts.next().and_then(|rank| rank.parse().ok());
    Some(Placement { engine, rank })
}

fn older(file: &Path) -> PathBuf {
    file.with_extension("older")
}

/// One moment on both clocks: an `Instant` means nothing to the next process.
#[derive(Debug, Clone, Copy)]
struct WallClockAnchor {
    instant: Instant,
    unix: Duration,
}

impl WallClockAnchor {
    fn now() -> Self {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            instant: Instant::now(),
            unix: unix.unwrap_or_default(),
        }
    }

    fn unix_ms(self, time: Instant) -> u128 {
        self.unix.saturating_sub(self.instant - time).as_millis()
    }

    /// `None` if the time is in the future, or too long ago to count.
    fn recent(self, unix_ms: u64) -> Option<Instant> {
        let age = self.unix.checked_sub(Duration::from_millis(unix_ms))?;
        if age > CONFIRMED_TTL {
            return None;
        }
        self.instant.checked_sub(age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock(unix_seconds: u64) -> WallClockAnchor {
        WallClockAnchor {
            instant: Instant::now(),
            unix: Duration::from_secs(unix_seconds),
        }
    }

    fn prompt(clock: WallClockAnchor, hashes: Vec<u64>) -> ConfirmedPrefix {
        ConfirmedPrefix {
            confirmed_at: clock.instant,
            endpoint: Placement {
                engine: EngineId {
                    address: "[fd00::1]:8000".parse().unwrap(),
                    url: 0,
                },
                rank: Some(3),
            },
            process_start_ms: Some(7),
            hashes,
        }
    }

    #[test]
    fn saved_prompts_last_an_hour_and_survive_a_damaged_line() {
        let folder = tempfile::tempdir().unwrap();
        let (file, now) = (folder.path().join("prompts"), clock(1_000));
        fs::write(&file, b"\n1000000 10.0.\xff").unwrap();

        let saved = [prompt(now, vec![0xab, u64::MAX])];
        append(&file, &saved, now).unwrap();

        let line = b"\n1000000 [fd00::1]:8000/0/3 7 ab ffffffffffffffff";
        assert!(fs::read(&file).unwrap().ends_with(line));
        assert_eq!(read(&file, now), (saved.to_vec(), 1));

        let found = [999, 4_600, 4_601].map(|unix| read(&file, clock(unix)));
        let counts = found.map(|(prompts, damaged_lines)| (prompts.len(), damaged_lines));
        assert_eq!(counts, [(0, 1), (1, 1), (0, 1)]);
    }

    #[test]
    fn saved_prompt_files_are_bounded_and_keep_the_newest() {
        let folder = tempfile::tempdir().unwrap();
        let (file, now) = (folder.path().join("prompts"), clock(1_000));
        // Two batches fill a file.
        let lines = FILE_BYTES as usize / (17 * SAMPLED_HASHES) / 2 + 1;
        for number in 0..5 {
            let batch = vec![prompt(now, vec![u64::MAX - number; SAMPLED_HASHES]); lines];
            append(&file, &batch, now).unwrap();
        }

        let kept = read(&file, now).0.into_iter();
        let mut kept: Vec<_> = kept.map(|prompt| u64::MAX - prompt.hashes[0]).collect();
        kept.dedup();
        assert_eq!(kept, [2, 3, 4]);
    }

    #[test]
    fn saved_line_of_a_long_prompt_is_short_and_has_its_last_hashes() {
        let now = clock(1_000);
        let mut line = String::new();

        write_line(&mut line, &prompt(now, (0..1_000).collect()), now).unwrap();

        let hashes = parse(line.trim(), now).unwrap().unwrap().hashes;
        assert!(hashes.len() <= SAMPLED_HASHES + LAST_HASHES);
        assert!(hashes.starts_with(&[0]) && hashes.ends_with(&[996, 997, 998, 999]));
    }
}
