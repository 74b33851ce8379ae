use std::sync::{Arc, Mutex};

use super::*;
use crate::audit::AUDIT;
use crate::finding;
use crate::metrics::Metrics;

/// A log that stays in memory.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<u8>>>);

impl io::Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn logged(log_format: LogFormat, level: &str, act: impl FnOnce()) -> String {
    let lines = Lines::default();
    let settings = TelemetrySettings {
        log_format,
        log_level: level.to_owned(),
        ..TelemetrySettings::default()
    };
    let writer = lines.clone();
    let layer = log_layer::<Registry, _>(&settings, move || writer.clone(), false).unwrap();
    let subscriber = tracing_subscriber::registry().with(vec![layer]);
    tracing::subscriber::with_default(subscriber, act);
    let bytes = lines.0.lock().unwrap().clone();
    String::from_utf8(bytes).unwrap()
}

#[test]
fn json_lines_are_objects_with_fields_and_span() {
    let log = logged(LogFormat::Json, "info", || {
        let _entered = tracing::info_span!("score", model = "m").entered();
        tracing::info!(tokens = 7, "scored");
        tracing::debug!("not shown");
    });

    assert_eq!(log.lines().count(), 1, "{log}");
    let line: serde_json::Value = serde_json::from_str(&log).unwrap();
    assert_eq!(line["message"], "scored");
    assert_eq!(line["tokens"], 7);
    assert_eq!(line["level"], "INFO");
    assert_eq!(line["span"]["model"], "m");
}

#[test]
fn text_log_escapes_bidi_controls_and_newlines() {
    let name = "é\u{202e}\n";
    let log = logged(LogFormat::Text, "info", || {
        let _entered = tracing::info_span!("score", model = %name).entered();
        tracing::info!(model = %name, "no tokenizer for {name}");
    });
    assert_eq!(log.matches(r"é\u{202e}\n").count(), 3, "{log}");
}

#[test]
fn log_filter_applies_per_target_levels() {
    let log = logged(LogFormat::Text, "warn,chatty=debug", || {
        tracing::info!("hidden");
        tracing::debug!(target: "chatty", "shown");
    });
    assert!(log.contains("shown") && !log.contains("hidden"), "{log}");
}

#[test]
fn no_level_lets_a_library_log_the_prompts_that_it_sees() {
    for level in ["trace", "info,tokenizers=trace,h2=debug,minijinja=trace"] {
        let log = logged(LogFormat::Text, level, || {
            tracing::trace!(target: "tokenizers::tokenizer::normalizer", "secret");
            tracing::debug!(target: "tokenizers", "secret");
            tracing::info!(target: "minijinja", "secret");
            tracing::trace!(target: "h2::codec::framed_write", "secret");
            tracing::debug!(target: "hyper_util::client", "secret");
            tracing::warn!(target: "tokenizers", "a warning");
            tracing::info!("our own");
        });

        assert!(!log.contains("secret"), "{level}: {log}");
        assert!(log.contains("a warning"), "{level}: {log}");
        assert!(log.contains("our own"), "{level}: {log}");
    }
}

#[test]
fn openraft_logs_only_if_the_filter_names_it() {
    let speak = || tracing::error!(target: "openraft::replication", "away");
    let log = logged(LogFormat::Text, "trace", speak);
    assert_eq!(log, "");
    let log = logged(LogFormat::Text, "info,openraft=warn", speak);
    assert!(log.contains("away"), "{log}");
}

#[test]
fn invalid_log_filter_is_quoted_in_the_error() {
    let settings = TelemetrySettings {
        log_level: "x=y=z".to_owned(),
        ..TelemetrySettings::default()
    };
    let error = log_layer::<Registry, _>(&settings, io::stderr, false)
        .map(|_| ())
        .unwrap_err();
    assert!(error.to_string().contains("\"x=y=z\""), "{error}");
}

/// The log line of a panic.
fn panic_line(body: impl FnOnce() + panic::UnwindSafe) -> serde_json::Value {
    let log = logged(LogFormat::Json, "info", || {
        log_panics();
        let caught = panic::catch_unwind(body);
        let _previous = panic::take_hook();
        assert!(caught.is_err());
    });
    serde_json::from_str(log.trim_end()).unwrap()
}

#[test]
fn panic_is_logged_as_one_line_without_user_data() {
    let line = panic_line(|| panic!("on purpose"));
    assert_eq!(line["message"], "panic: on purpose");
    assert!(line["location"].as_str().unwrap().contains("tests.rs"));

    let prompt = String::from("sécret");
    let line = panic_line(move || assert!(prompt[..2].is_empty()));
    assert!(
        line["message"]
            .as_str()
            .unwrap()
            .starts_with("panic: (text")
    );
    assert!(line["location"].as_str().unwrap().contains("tests.rs"));
    assert!(!line.to_string().contains("cret"), "{line}");
}

/// A queue without a writer, to which this thread logs JSON while the guard lives.
fn queued_log() -> (LogQueue, tracing::subscriber::DefaultGuard) {
    let queue = LogQueue::default();
    let settings = TelemetrySettings {
        log_format: LogFormat::Json,
        ..TelemetrySettings::default()
    };

    let layer = log_layer::<Registry, _>(&settings, queue.clone(), false).unwrap();
    let subscriber = tracing_subscriber::registry().with(vec![layer]);
    (queue, tracing::subscriber::set_default(subscriber))
}

/// An output that calls a function for each write.
struct Output<F>(F);

impl<F: FnMut(&[u8]) -> io::Result<usize>> io::Write for Output<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn json_lines(log: &[u8]) -> Vec<serde_json::Value> {
    let lines = str::from_utf8(log).unwrap().lines();
    lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

#[test]
fn full_log_queue_drops_audit_lines_last_and_logs_the_dropped_count_in_order() {
    let (queue, _guard) = queued_log();
    let padding = "x".repeat(1 << 20);
    (0..7).for_each(|_| tracing::info!(padding, "routine"));
    (0..2).for_each(|_| tracing::warn!(padding, "problem"));
    (0..3).for_each(|_| tracing::info!(target: AUDIT, padding, "audit"));

    let mut log = Vec::new();
    queue.write_batch(&mut Output(|bytes: &[u8]| {
        if log.is_empty() {
            tracing::info!("after the gap");
        }
        log.extend_from_slice(bytes);
        Ok(bytes.len())
    }));
    queue.write_batch(&mut log);

    let lines = json_lines(&log);
    let messages: Vec<_> = lines.iter().map(|line| &line["message"]).collect();
    assert_eq!(messages[..4], ["routine"; 4]);
    assert_eq!(messages[4..6], ["problem", "audit"]);
    assert_eq!(lines[6]["target"], AUDIT);
    assert_eq!(lines[6]["lines"], 2);
    assert_eq!(lines[7]["lines"], 6);
    assert_eq!(messages[8..], ["after the gap"]);

    let metrics = Metrics::default();
    metrics.register(|registry| queue.register(registry));
    let text = metrics.encode().unwrap();
    assert!(text.contains("kvatlas_log_dropped_lines_total 6\n"));
    assert!(text.contains("kvatlas_log_dropped_audit_lines_total 2\n"));
}

#[test]
fn log_writer_resumes_partial_line_after_write_error() {
    let (queue, _guard) = queued_log();
    (0..200).for_each(|number| tracing::info!(number));

    let mut log = Vec::new();
    let mut results = [Ok(10), Err(io::ErrorKind::StorageFull)].into_iter();
    queue.write_batch(&mut Output(|bytes: &[u8]| {
        assert!(bytes.len() <= 4096 && bytes.ends_with(b"\n"));
        let written = results.next().unwrap_or(Ok(bytes.len()))?;
        log.extend_from_slice(&bytes[..written]);
        Ok(written)
    }));

    let lines = json_lines(&log);
    let numbers = lines.iter().map(|line| line["number"].as_u64().unwrap());
    assert!(numbers.eq(0..200));
}

#[test]
fn log_flush_waits_for_writer_until_timeout() {
    let (queue, _guard) = queued_log();
    let log = Lines::default();
    tracing::info!("the last line");
    queue.flush(Duration::from_millis(1));

    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(Duration::from_millis(50));
            queue.write_batch(&mut log.clone());
        });

        queue.flush(Duration::from_secs(3600));
        assert_eq!(json_lines(&log.0.lock().unwrap()).len(), 1);
    });
}

#[tokio::test(start_paused = true)]
async fn dropped_lines_are_a_finding_for_a_minute() {
    let finding = || {
        finding::current()
            .into_iter()
            .find(|found| found.subject == "log")
    };
    let (queue, _guard) = queued_log();
    tokio::spawn(queue.clone().report_drops());

    tracing::info!(padding = "x".repeat(4 << 20));
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(finding(), None);

    (0..3).for_each(|_| tracing::info!("dropped"));
    queue.write_batch(&mut io::sink());
    tokio::time::sleep(Duration::from_secs(55)).await;
    assert!(finding().unwrap().seen.contains("3 lines were dropped"));

    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(finding(), None);
}
