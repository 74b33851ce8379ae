//! The keys of every released format can still be read. A golden file has one command per line,
//! with its words in hexadecimal.

use std::fs;
use std::time::Duration;

use indexer_store::conformance::{OutageRecoveryBatches, drains, lease};
use indexer_store_redis::FORMAT;

use crate::make::{append, batch, events, message, publisher};
use crate::negotiation::found;
use crate::reader::reader_of;
use crate::support::{Server, connect};

type Words = Vec<Vec<u8>>;

fn golden(name: &str) -> String {
    format!(
        "{}/../../testdata/store/redis/{name}",
        env!("CARGO_MANIFEST_DIR")
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_and_a_stream_of_each_format_are_read() {
    for format in 2..=FORMAT {
        let server = Server::start().await;
        let client = redis::Client::open(format!("redis://{}", server.address())).expect("valid");
        let mut connection = client.get_connection().expect("connects");
        let commands = fs::read_to_string(golden(&format!("format-{format}.txt"))).expect("read");
        for line in commands.lines() {
            let mut command = redis::Cmd::new();
            for word in line.split(' ') {
                let byte = |at| u8::from_str_radix(&word[at..at + 2], 16).expect("hexadecimal");
                command.arg((0..word.len()).step_by(2).map(byte).collect::<Vec<_>>());
            }
            command.exec(&mut connection).expect("taken");
        }
        let mut settings = server.options();
        // Later formats have their own limit.
        settings.state.limits.blocks = if format == 2 { 1000 } else { 1 };
        let store = connect(settings).await;
        let last = append(&store, &batch(Vec::new())).await.revision;
        let (held, fingerprint) = found(&store, last).await;
        assert_eq!((held, fingerprint.is_some()), (60, true));

        let mut reader = reader_of(&store);
        reader.follow(&*store, last).await;
        let expected: &[u64] = if format >= 4 { &[2, 3] } else { &[] };
        let drained: Vec<u64> = reader.replica.drains().map(|drain| drain.id.0).collect();
        assert_eq!(drained, expected, "format {format}");

        if format >= 4 {
            let ingestors = reader.replica.leases().map(|lease| lease.term.ingestor.0);
            assert_eq!(ingestors.collect::<Vec<_>>(), [1, 3]);
            let renewed = append(&store, &lease(1, 9, None, &[])).await;
            let leases = renewed.leases.expect("all leases").leases;
            let numbers = leases.iter().map(|lease| lease.term.number);
            assert!(numbers.eq([9, 1]), "format {format}");
        }

        if format >= 5 {
            assert_eq!(
                reader
                    .replica
                    .key_count_of(&OutageRecoveryBatches::default().publisher),
                7
            );
            assert!(reader.replica.asked().is_empty());
        }
    }
}

/// Both the checkpoint and the stream get drains and leases. Drain 1 has ended, and stays so. The
/// checkpoint has a revalidation with an open question, which the stream answers and ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes testdata; for a format that has not been released"]
async fn write_newest_format() {
    let server = Server::start().await;
    let mut settings = server.options();
    settings.checkpoint.stream_bytes_min = 280;
    let store = connect(settings).await;
    let mut reader = reader_of(&store);

    let outage = OutageRecoveryBatches::default();
    append(&store, &outage.gap).await;
    append(&store, &outage.answers[0]).await;
    append(&store, &drains(&[1], &[2])).await;
    append(&store, &lease(1, 1, Some(2), &[])).await;
    append(&store, &lease(2, 1, Some(1), &[])).await;
    for sequence in 0..6 {
        let command = events(&publisher(1, 0), vec![message(sequence, 10)]);
        let revision = append(&store, &batch(vec![command])).await.revision;
        reader.follow(&*store, revision).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
    }

    // A writer without a reader makes no checkpoint, so the rest stays in the stream.
    store.close();
    let store = server.store().await;
    append(&store, &drains(&[], &[1, 3])).await;
    append(&store, &lease(3, 1, Some(1), &[(2, 1)])).await;
    append(&store, &outage.answers[1]).await;
    append(&store, &outage.turnover).await;

    let mut text = String::new();
    for words in dump(&server).await {
        let words: Vec<String> = words.iter().map(|word| hexadecimal(word)).collect();
        text += &(words.join(" ") + "\n");
    }
    fs::write(golden(&format!("format-{FORMAT}.txt")), text).expect("written");
}

fn hexadecimal(word: &[u8]) -> String {
    let digits: Vec<String> = word.iter().map(|byte| format!("{byte:02x}")).collect();
    digits.concat()
}

/// The commands that make the lasting keys again.
async fn dump(server: &Server) -> Vec<Words> {
    let command = |head: &[&str], rest: Words| -> Words {
        head.iter()
            .map(|it| it.as_bytes().to_vec())
            .chain(rest)
            .collect()
    };
    let mut keys: Vec<String> = server.ask(&["KEYS", "*"]).await;
    keys.sort();
    let mut commands = Vec::new();
    for key in &keys {
        if key.contains(":checkpoint:") {
            commands.push(command(
                &["SET", key],
                vec![server.ask(&["GET", key]).await],
            ));
        } else if key.ends_with(":meta") || key.ends_with(":leases") || key.contains(":headers:") {
            commands.push(command(&["HSET", key], server.ask(&["HGETALL", key]).await));
        } else if key.ends_with(":stream") {
            let entries: Vec<(String, Words)> = server.ask(&["XRANGE", key, "-", "+"]).await;
            let add = |(id, fields): (String, Words)| command(&["XADD", key, &id], fields);
            commands.extend(entries.into_iter().map(add));
        }
    }
    commands
}
