//! The keys of every released format can still be read. A golden file has one command per line,
//! with its words in hexadecimal.

use std::fs;
use std::time::Duration;

use crate::make::{append, batch, events, message, publisher};
use crate::negotiation::found;
use crate::reader::Reader;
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
    for format in [2, 3] {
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
        // Format 3 has its own limit.
        settings.history.limits.blocks = if format == 3 { 1 } else { 1000 };
        let store = connect(settings).await;
        let last = append(&store, &batch(Vec::new())).await.revision;
        let (held, fingerprint) = found(&store, last).await;
        assert_eq!((held, fingerprint.is_some()), (60, format == 3));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes testdata; for a new format only"]
async fn write_formats() {
    for format in [2, 3] {
        let server = Server::start().await;
        let mut settings = server.options();
        settings.history.keep_format = format == 2;
        settings.checkpoint.stream_bytes_min = 280;
        let store = connect(settings).await;
        let mut reader = Reader::new(&store);
        for sequence in 0..6 {
            let command = events(&publisher(1, 0), vec![message(sequence, 10)]);
            let revision = append(&store, &batch(vec![command])).await.revision;
            reader.follow(&store, revision).await;
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        let lines = dump(&server).await.into_iter().map(|words| {
            let hex = |word: &Vec<u8>| {
                word.iter()
                    .map(|it| format!("{it:02x}"))
                    .collect::<Vec<_>>()
                    .concat()
            };
            words.iter().map(hex).collect::<Vec<_>>().join(" ") + "\n"
        });
        let path = golden(&format!("format-{format}.txt"));
        fs::write(path, lines.collect::<String>()).expect("written");
    }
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
        } else if key.ends_with(":meta") || key.contains(":headers:") {
            commands.push(command(&["HSET", key], server.ask(&["HGETALL", key]).await));
        } else if key.ends_with(":stream") {
            let entries: Vec<(String, Words)> = server.ask(&["XRANGE", key, "-", "+"]).await;
            let add = |(id, fields): (String, Words)| command(&["XADD", key, &id], fields);
            commands.extend(entries.into_iter().map(add));
        }
    }
    commands
}
