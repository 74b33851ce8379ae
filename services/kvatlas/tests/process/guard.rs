//! What strangers and clients can reach: the engines' administration, and the process's other ports.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use loadtest_testbed::blocking::{RunningKvatlas, get, wait_for};

use crate::gateway::engine;
use crate::programs::{curl, python, start_as_typed};

/// Routes of vLLM, SGLang, TensorRT-LLM, llama-server and Ollama. `{id}` is one segment.
const ADMINISTRATION: [&str; 14] = [
    "/sleep",
    "/flush_cache",
    "/dumper/{id}",
    "/slots/{id}",
    "/models/load",
    "/hicache/storage-backend/clear",
    "/v1/load_lora_adapter",
    "/v1/set_lora",
    "/v1/fault_tolerance/apply",
    "/v1/data_transceiver_state",
    "/inference/v1/abort_requests",
    "/api/pull",
    "/api/delete",
    "/api/blobs/{id}",
];

/// What `fastapi_engine.py` answers there.
const ADMINISTERED: &str = "418";

const SPELLINGS: usize = 3_000;

#[rustfmt::skip]
const BEGINNINGS: [&str; 9] = [
    "/llm", "/v1/..", "/v1/%2e%2e", "/v1/chat/completions/../../..", "/v1/..%2F.", "/api/chat/../..",
    "/v1/%252e%252e", "/v1/..;", "http://x",
];
const SLASHES: [&str; 8] = ["//", "/./", "%2F", "%2f", "/x/../", "\\", "%5C", "%252F"];
#[rustfmt::skip]
const ENDS: [&str; 20] = [
    "/", "//", "/.", "%0A", "%0a", "%0D", "%0D%0A", "%00", "%09", "%20", ";x", ".json", "%3F", "%23",
    "%250A", "%E2%80%A8", "?a=/v1/models", "#/../v1/completions", "/../../v1/completions",
    "%2F..%2F..%2Fv1%2Fcompletions",
];

/// Xorshift.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % limit as u64) as usize
    }

    /// One of `odd` in one of `times` cases, and otherwise `usual`.
    fn pick<'a>(&mut self, times: usize, odd: &[&'a str], usual: &'a str) -> &'a str {
        let at = self.below(times * odd.len());
        odd.get(at).copied().unwrap_or(usual)
    }

    fn spelling(&mut self) -> String {
        let id = self.pick(1, &["1", "completions", "%2e%2e", "..%0A"], "");
        let route = self.pick(1, &ADMINISTRATION, "").replace("{id}", id);
        let mut path = self.pick(3, &BEGINNINGS, "").to_owned();
        for (at, byte) in route.bytes().enumerate() {
            match (byte, self.below(60)) {
                (b'/', _) if at == 0 => path.push('/'),
                (b'/', _) => path += self.pick(4, &SLASHES, "/"),
                (_, 0) => path.push(char::from(byte.to_ascii_uppercase())),
                (_, 1) => path += &format!("%25{byte:02x}"),
                (_, 2..=6) => path += &format!("%{byte:02X}"),
                _ => path.push(char::from(byte)),
            }
        }
        path + self.pick(2, &ENDS, "")
    }
}

/// The status at the end of all redirects, which must stay at `address`.
fn status(address: &str, method: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("listening");
    let request =
        format!("{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    let Some(location) = answer.lines().find_map(|it| it.strip_prefix("location: ")) else {
        return answer[9..12].to_owned();
    };
    let location = location.trim_start_matches(&format!("http://{address}"));
    assert!(location.starts_with('/'), "{path} leads to {location}");
    status(address, method, location)
}

fn gateway(engine: &str, more: &[&str]) -> RunningKvatlas {
    let own = ["gateway", "--endpoint", engine, "--listen", "127.0.0.1:0"];
    let free = ["--bind", "tcp://127.0.0.1:0", "--grpc", "127.0.0.1:0"];
    start_as_typed(&[&own[..], &free, more].concat())
}

#[test]
fn no_spelling_of_a_path_reaches_a_fastapi_servers_administration() {
    let mut server = python("tests/peers/fastapi_engine.py", &ADMINISTRATION);
    let server = server.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut server = server.expect("Python runs; ./test.sh installs its packages");
    let mut port = String::new();
    let mut printed = BufReader::new(server.stdout.take().expect("piped"));
    printed.read_line(&mut port).expect("a port");
    let engine = format!("127.0.0.1:{}", port.trim());
    let role = gateway(
        &engine,
        &["--http", "127.0.0.1:0", "--set", "gateway.path_prefix=/llm"],
    );
    let url = role.listen();
    let gateway = url.split('/').nth(2).expect("an address");
    let chat = || status(gateway, "POST", "/llm/v1//chat/%63ompletions/");
    wait_for("a chat", || (chat() == "200").then_some(()));

    let seed = std::env::var("PROPTEST_RNG_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let mut random = Random(u64::wrapping_mul(seed, 0x9e37_79b9_7f4a_7c15) | 1);
    let mut reach_it_directly = 0;
    for number in 0..SPELLINGS {
        let (method, path) = (
            random.pick(4, &["GET", "DELETE"], "POST"),
            random.spelling(),
        );
        assert_ne!(
            status(gateway, method, &path),
            ADMINISTERED,
            "{method} {path}"
        );
        // One in ten shows that the spellings are dangerous, and keeps the test quick.
        if number % 10 == 0 && status(&engine, method, &path) == ADMINISTERED {
            reach_it_directly += 1;
        }
    }
    assert!(reach_it_directly > SPELLINGS / 100, "{reach_it_directly}");
    assert_eq!(status(&engine, "POST", "/v1/set_lora%0A"), ADMINISTERED);
    assert_eq!(chat(), "200");
    drop(server.stdin.take());
    server.wait().expect("it ends");
}

#[test]
fn admin_port_is_closed_to_other_names_unless_it_is_opened() {
    let engine = engine();
    let local_url = |gateway: &RunningKvatlas| {
        let bound = gateway.http();
        let local = bound
            .replace("[::]", "127.0.0.1")
            .replace("0.0.0.0", "127.0.0.1");
        assert_ne!(local, bound, "the start line has the bound address");
        local
    };
    // A page whose name was pointed at this machine.
    let stranger = |url: &str, path: &str, more: &[&str]| {
        let host = ["--header", "host: other.example"];
        curl(&format!("{url}{path}"), &[&host, more].concat()).0
    };

    let open = gateway(&engine, &["--http", ":0", "--private=false"]);
    let url = local_url(&open);
    assert_eq!(stranger(&url, "/v1/endpoints", &[]), 200);
    let drain = format!(r#"{{"endpoint":"{engine}"}}"#);
    assert_eq!(stranger(&url, "/v1/pool/drain", &["--json", &drain]), 403);

    let private = ["--http", ":0", "--private", "--allow", "api=127.0.0.1"];
    for flags in [&["--http", ":0"][..], &private] {
        let closed = gateway(&engine, flags);
        let url = local_url(&closed);
        wait_for("readiness", || {
            (get(&format!("{url}/readyz")).0 == 200).then_some(())
        });
        for (path, expected) in [
            ("/v1/store/backup", 403),
            ("/", 403),
            ("/metrics", 200),
            ("/readyz", 200),
        ] {
            assert_eq!(stranger(&url, path, &[]), expected, "{path} {flags:?}");
        }
        assert_eq!(get(&format!("{url}/v1/endpoints")).0, 200);
        assert_eq!(stranger(&closed.listen(), "/models", &[]), 200);
    }
}

#[test]
fn api_key_name_appears_in_log_and_metrics() {
    let keys = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(keys.path(), "sk-1 name=ann # left in May\nsk-2\n").expect("written");
    let file = keys.path().to_str().expect("UTF-8");
    let gateway = gateway(&engine(), &["--http", "127.0.0.1:0", "--keys", file]);

    for (key, path) in [
        ("sk-2", "completions"),
        ("sk-1", "completions"),
        ("sk-1", "set_lora"),
    ] {
        let url = format!("{}/{path}", gateway.listen());
        curl(&url, &["--request", "POST", "--oauth2-bearer", key]);
    }

    assert_eq!(gateway.logged("/v1/set_lora")["key"], "ann");
    let counts = [
        ("requests", 2),
        ("errors", 1),
        ("prompt_tokens", 3),
        ("completion_tokens", 2),
    ];
    let lines =
        counts.map(|(name, count)| format!("gateway_key_{name}_total{{key=\"ann\"}} {count}\n"));
    wait_for("the counts", || {
        let (_, metrics) = gateway.get("/metrics");
        lines
            .iter()
            .all(|line| metrics.contains(line))
            .then_some(())
    });
}
