//! Hub models: the cache's layout, and downloads from a server in this process.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use scorer_prompt::{
    HubError, HubModel, HubSettings, LibraryError, LibrarySettings, ModelLibrary, ModelLocation,
    ModelSource, Proxies, ServingSettings, UnlistedModelPolicy,
};
use tempfile::TempDir;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

fn model_file(name: &str) -> Vec<u8> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm/model");
    fs::read(Path::new(folder).join(name)).unwrap()
}

/// What the server answers to a path: status, headers and body, as they are.
type Routes = HashMap<String, (u16, Vec<(&'static str, String)>, Vec<u8>)>;

/// An HTTP server that lives as long as the test's process, and the requests that it has received.
struct Hub {
    address: String,
    asked: Arc<Mutex<Vec<String>>>,
}

impl Hub {
    fn start(routes: Routes) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let asked = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&asked);
        thread::spawn(move || {
            for stream in listener.incoming() {
                answer(stream.unwrap(), &routes, &log);
            }
        });
        Self { address, asked }
    }

    fn asked(&self) -> Vec<String> {
        self.asked.lock().unwrap().clone()
    }
}

fn answer(mut stream: TcpStream, routes: &Routes, log: &Mutex<Vec<String>>) {
    let reader = BufReader::new(stream.try_clone().unwrap());
    let head = reader.lines().map(Result::unwrap);
    let head: Vec<_> = head.take_while(|line| !line.is_empty()).collect();
    let authorized = |line: &String| line.eq_ignore_ascii_case("authorization: bearer secret");
    let token = match head.iter().any(authorized) {
        true => " with token",
        false => "",
    };
    let (method, path) = head[0].split_once(' ').unwrap();
    let path = path.trim_end_matches(" HTTP/1.1");
    let asked = format!("{method} {path}{token}");
    let asked = asked.trim_start_matches("GET ").to_owned();
    log.lock().unwrap().push(asked);
    let answer = routes.get(path).cloned();
    let (status, mut headers, body) = answer.unwrap_or_default();
    if !headers.iter().any(|(name, _)| *name == "content-length") {
        headers.push(("content-length", body.len().to_string()));
    }
    let status = if status == 0 { 404 } else { status };
    let mut answer = format!("HTTP/1.1 {status} X\r\nconnection: close\r\n").into_bytes();
    for (name, value) in headers {
        answer.extend(format!("{name}: {value}\r\n").bytes());
    }
    answer.extend(b"\r\n");
    answer.extend(body.iter().filter(|_| method != "HEAD"));
    // A client may hang up after it has read the headers.
    let _ = stream.write_all(&answer);
}

/// A hub with one model at `main`, whose tokenizer lies behind a redirect to `elsewhere`.
fn routes(elsewhere: &str) -> Routes {
    routes_at(COMMIT, elsewhere)
}

fn routes_at(commit: &str, elsewhere: &str) -> Routes {
    let large = (200, Vec::new(), model_file("tokenizer.json"));
    let mut routes = HashMap::from([("/large/tokenizer".to_owned(), large)]);
    for revision in ["main", commit] {
        let named = vec![("x-repo-commit", commit.to_owned())];
        let mut moved = named.clone();
        moved.push(("location", format!("{elsewhere}/large/tokenizer")));
        let config = (200, named, model_file("tokenizer_config.json"));
        let folder = format!("/org/model/resolve/{revision}");
        routes.insert(format!("{folder}/tokenizer.json"), (302, moved, Vec::new()));
        routes.insert(format!("{folder}/tokenizer_config.json"), config);
    }
    routes
}

fn config(hub: &Hub, cache: &TempDir) -> HubSettings {
    HubSettings {
        cache: cache.path().to_owned(),
        endpoint: hub.address.clone(),
        token: Some("secret".to_owned()),
        timeout: Duration::from_secs(30),
        ..HubSettings::default()
    }
}

fn named(name: &str) -> HubModel {
    HubModel::named(name).unwrap()
}

#[test]
fn hub_download_fills_the_cache_in_hugging_face_layout() {
    let elsewhere = Hub::start(routes(""));
    let hub = Hub::start(routes(&elsewhere.address));
    let cache = TempDir::new().unwrap();
    let model = cache.path().join("models--org--model");
    let directory = config(&hub, &cache).fetch(&named("org/model")).unwrap();
    assert_eq!(directory, model.join("snapshots").join(COMMIT));
    let tokenizer = directory.join("tokenizer.json");
    assert_eq!(fs::read(&tokenizer).unwrap(), model_file("tokenizer.json"));
    assert!(fs::symlink_metadata(tokenizer).unwrap().is_symlink());
    let commit = fs::read_to_string(model.join("refs/main")).unwrap();
    assert_eq!(commit, COMMIT);
    assert_eq!(fs::read_dir(model.join("blobs")).unwrap().count(), 2);

    // The token goes to the hub, not to the target of a redirect.
    assert_eq!(elsewhere.asked(), ["/large/tokenizer"]);
    let asked = hub.asked();
    let with_token = asked.iter().all(|asked| asked.ends_with(" with token"));
    assert!(with_token, "{asked:?}");

    // The second fetch only resolves the revision. Fetching a commit sends no request.
    for revision in ["main", COMMIT] {
        let model = HubModel::at_revision("org/model", revision).unwrap();
        assert_eq!(config(&hub, &cache).fetch(&model).unwrap(), directory);
    }
    assert_eq!(
        hub.asked()[asked.len()..],
        ["HEAD /org/model/resolve/main/tokenizer.json with token"]
    );
}

#[test]
fn hub_fetch_follows_new_commits_and_uses_the_cache_during_an_outage() {
    let cache = TempDir::new().unwrap();
    let newer = "f".repeat(40);
    let fetch = |hub: &Hub| config(hub, &cache).fetch(&named("org/model")).unwrap();
    assert!(fetch(&Hub::start(routes(""))).ends_with(COMMIT));
    assert!(fetch(&Hub::start(routes_at(&newer, ""))).ends_with(&newer));
    let ill = (503, Vec::new(), Vec::new());
    let path = "/org/model/resolve/main/tokenizer.json".to_owned();
    assert!(fetch(&Hub::start([(path, ill)].into())).ends_with(&newer));
    // After a 404 the cached copy is not used.
    let gone = config(&Hub::start(HashMap::new()), &cache).fetch(&named("org/model"));
    assert!(matches!(gone, Err(HubError::NotFound { .. })), "{gone:?}");
}

#[test]
fn files_missing_from_a_partial_hub_cache_are_fetched_once() {
    let mut routes = routes("");
    let template = (200, Vec::new(), b"{{ messages }}".to_vec());
    let path = format!("/org/model/resolve/{COMMIT}/chat_template.jinja");
    routes.insert(path, template);
    let hub = Hub::start(routes);

    let cache = TempDir::new().unwrap();
    let model = cache.path().join("models--org--model");
    let snapshot = model.join("snapshots").join(COMMIT);
    fs::create_dir_all(&snapshot).unwrap();
    fs::create_dir_all(model.join("refs")).unwrap();
    fs::write(model.join("refs/main"), COMMIT).unwrap();
    for name in ["tokenizer.json", "tokenizer_config.json"] {
        fs::write(snapshot.join(name), model_file(name)).unwrap();
    }

    let fetch = || config(&hub, &cache).fetch(&named("org/model")).unwrap();
    assert_eq!(fetch(), snapshot);
    assert!(snapshot.join("chat_template.jinja").exists());
    let absent = model.join(".no_exist").join(COMMIT);
    assert!(absent.join("added_tokens.json").exists());
    let asked = hub.asked();
    assert!(!asked.iter().any(|path| path.contains("/tokenizer_config")));

    fetch();
    assert_eq!(hub.asked().len(), asked.len() + 1, "the commit only");
}

#[test]
fn concurrent_hub_fetches_share_one_cache_safely() {
    let hub = Hub::start(routes(""));
    let cache = TempDir::new().unwrap();
    let config = config(&hub, &cache);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| config.fetch(&named("org/model")).unwrap());
        }
    });
    let left = fs::read_dir(cache.path().join("models--org--model/blobs")).unwrap();
    assert_eq!(left.count(), 2, "whole files only");
}

#[test]
fn hub_mirror_may_have_a_path_prefix_and_no_commit_header() {
    let files = ["tokenizer.json", "tokenizer_config.json"].map(|name| {
        let path = format!("/mirror/hf/model/resolve/v1/{name}");
        (path, (200, Vec::new(), model_file(name)))
    });
    let hub = Hub::start(files.into());
    let cache = TempDir::new().unwrap();
    let config = HubSettings {
        endpoint: format!("{}/mirror/hf/", hub.address),
        ..config(&hub, &cache)
    };

    let model = HubModel::at_revision("model", "v1").unwrap();
    let directory = config.fetch(&model).unwrap();

    assert_eq!(config.cached(&model).unwrap(), directory);
    assert!(directory.join("tokenizer_config.json").exists());
}

#[test]
fn hub_fetch_falls_back_to_tiktoken_or_tekken_vocabulary() {
    let named_commit = vec![("x-repo-commit", COMMIT.to_owned())];
    for file in ["tiktoken.model", "tekken.json"] {
        // The hub names the commit even of a missing file. Mirrors do so less often, or never.
        for (if_missing, if_found) in [
            (named_commit.clone(), named_commit.clone()),
            (Vec::new(), named_commit.clone()),
            (Vec::new(), Vec::new()),
        ] {
            let mut routes = Routes::new();
            for revision in ["main", COMMIT] {
                let folder = format!("/org/model/resolve/{revision}");
                let missing = (404, if_missing.clone(), Vec::new());
                let found = (200, if_found.clone(), b"tokens".to_vec());
                routes.insert(format!("{folder}/tokenizer.json"), missing);
                routes.insert(format!("{folder}/{file}"), found);
            }
            let cache = TempDir::new().unwrap();
            let config = config(&Hub::start(routes), &cache);
            let model = named("org/model");

            let directory = config.fetch(&model).unwrap();
            assert_eq!(fs::read(directory.join(file)).unwrap(), b"tokens");
            assert!(!directory.join("tokenizer.json").exists());
            assert_eq!(config.cached(&model).unwrap(), directory);
            assert_eq!(config.fetch(&model).unwrap(), directory);
        }
    }
}

#[test]
fn a_cached_commit_needs_only_one_vocabulary() {
    let hub = Hub::start(routes(""));
    let cache = TempDir::new().unwrap();
    let model = HubModel::at_revision("org/model", COMMIT).unwrap();
    config(&hub, &cache).fetch(&model).unwrap();
    let asked = hub.asked();
    assert!(!asked.iter().any(|path| path.contains("tiktoken")));

    let absent = cache.path().join("models--org--model/.no_exist");
    fs::remove_file(absent.join(COMMIT).join("tekken.json")).unwrap();
    config(&hub, &cache).fetch(&model).unwrap();
    assert_eq!(hub.asked(), asked);
}

fn failure(routes: Routes) -> (HubError, TempDir) {
    let hub = Hub::start(routes);
    let cache = TempDir::new().unwrap();
    let error = config(&hub, &cache).fetch(&named("org/model")).unwrap_err();
    (error, cache)
}

fn tokenizer_answers(status: u16, headers: Vec<(&'static str, String)>, body: &[u8]) -> HubError {
    let path = "/org/model/resolve/main/tokenizer.json".to_owned();
    let (error, cache) = failure(HashMap::from([(path, (status, headers, body.to_vec()))]));
    assert!(!cache.path().join("models--org--model/refs").exists());
    error
}

#[test]
fn hub_failures_map_to_distinct_errors() {
    let header = |name, value: &str| vec![(name, value.to_owned())];

    let unknown = failure(HashMap::new()).0;
    let path = "/org/model/resolve/main/tokenizer.json";
    assert!(matches!(&unknown, HubError::NotFound { url } if url.ends_with(path)));

    let denied = tokenizer_answers(401, Vec::new(), b"");
    assert!(matches!(denied, HubError::Refused { status: 401, .. }));
    // The hub answers 401 to misspelt names too, and says so in a header.
    let coded = |code| tokenizer_answers(401, header("x-error-code", code), b"").to_string();
    assert!(coded("RepoNotFound").ends_with("check its spelling"));
    assert!(coded("GatedRepo").contains("accept its conditions"));

    let unavailable = tokenizer_answers(503, Vec::new(), b"");
    assert!(matches!(unavailable, HubError::Refused { status: 503, .. }));

    let oversize = tokenizer_answers(200, header("content-length", "99999999999"), b"{}");
    assert!(matches!(oversize, HubError::TooLarge { .. }));
    let truncated = tokenizer_answers(200, header("content-length", "100"), b"{}");
    assert!(matches!(truncated, HubError::Transfer { .. }));
    let wrong_digest = tokenizer_answers(200, header("x-linked-etag", &"0".repeat(64)), b"{}");
    assert!(matches!(wrong_digest, HubError::Damaged { .. }));

    for (location, expected) in [
        (path, "too many redirects"),
        ("ftp://127.0.0.1/x", "neither http nor https"),
        ("", "not an address"),
    ] {
        let error = tokenizer_answers(302, header("location", location), b"");
        assert!(error.to_string().ends_with(expected), "{error}");
    }
}

#[test]
fn interrupted_hub_download_leaves_no_cached_model() {
    let mut routes = routes("");
    let length = vec![("content-length", "100".to_owned())];
    let path = format!("/org/model/resolve/{COMMIT}/tokenizer_config.json");
    routes.insert(path, (200, length, b"{".to_vec()));
    let (error, cache) = failure(routes);
    assert!(matches!(error, HubError::Transfer { .. }));
    let offline = HubSettings {
        cache: cache.path().to_owned(),
        ..HubSettings::default()
    };
    let cached = offline.cached(&named("org/model"));
    assert!(matches!(cached, Err(HubError::NotCached { .. })));
}

#[test]
fn offline_mode_sends_no_hub_request() {
    let hub = Hub::start(routes(""));
    let config = HubSettings {
        offline: true,
        ..config(&hub, &TempDir::new().unwrap())
    };
    let error = config.fetch(&named("org/model")).unwrap_err().to_string();
    assert!(error.starts_with("org/model is not in "), "{error}");
    assert!(hub.asked().is_empty());
}

#[test]
fn invalid_hub_endpoint_error_hides_credentials() {
    for endpoint in ["", "ftp://user:pass@host", "not an address", "/path"] {
        let config = HubSettings {
            cache: TempDir::new().unwrap().path().to_owned(),
            endpoint: endpoint.to_owned(),
            ..HubSettings::default()
        };
        let error = config.fetch(&named("org/model")).unwrap_err();
        assert!(matches!(error, HubError::Endpoint { .. }), "{error:?}");
        assert!(!format!("{error} {error:?} {config:?}").contains("pass@"));
    }
}

#[test]
fn hub_token_is_read_from_variables_or_token_file() {
    let hub = Hub::start(routes(""));
    let home = TempDir::new().unwrap();
    fs::write(home.path().join("token"), "secret\n").unwrap();
    let home = home.path().to_str().unwrap();

    for variables in [
        [("HF_TOKEN", "secret\n"), ("HF_HOME", "/nowhere")],
        [("HUGGING_FACE_HUB_TOKEN", "secret"), ("HF_TOKEN", "")],
        [("HF_TOKEN", ""), ("HF_HOME", home)],
    ] {
        let cache = TempDir::new().unwrap();
        let from = HubSettings::from_variables(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        });
        let config = HubSettings {
            token: from.token,
            token_file: from.token_file,
            ..config(&hub, &cache)
        };

        config.fetch(&named("org/model")).unwrap();
        let asked = hub.asked().pop().unwrap();
        assert!(asked.ends_with(" with token"), "{variables:?}: {asked}");
    }
}

#[test]
fn hub_proxy_is_used_except_for_bypassed_hosts() {
    let hub = Hub::start(routes(""));
    let proxy = Hub::start(HashMap::new());
    let cache = TempDir::new().unwrap();
    let through = |bypass: fn(&ureq::http::Uri) -> bool| HubSettings {
        proxies: Proxies {
            http: Some(proxy.address.clone()),
            https: None,
            bypass: Some(bypass),
        },
        ..config(&hub, &cache)
    };

    assert!(through(|_| false).fetch(&named("org/model")).is_err());
    let per_fetch = proxy.asked().len();
    assert!(
        proxy.asked()[0].contains(&hub.address),
        "{:?}",
        proxy.asked()
    );
    assert!(hub.asked().is_empty());

    let direct = through(|url| url.host() == Some("127.0.0.1"));
    direct.fetch(&named("org/model")).unwrap();
    assert_eq!(proxy.asked().len(), per_fetch);
}

#[test]
fn library_downloads_unlisted_models_only_if_enabled() {
    let hub = Hub::start(routes(""));
    let library = |cache: &TempDir, unlisted| {
        let source = ModelSource {
            location: ModelLocation::Hub(named("org/model")),
            options: ServingSettings::default(),
        };
        ModelLibrary::new(LibrarySettings {
            models: [("served".to_owned(), source)].into(),
            unlisted,
            hub: config(&hub, cache),
            ..LibrarySettings::default()
        })
    };

    let cache = TempDir::new().unwrap();
    let cautious = library(&cache, UnlistedModelPolicy::FromCache);
    let uncached = cautious.get("org/model");
    assert!(matches!(uncached, Err(LibraryError::Hub(_))));
    let path = cautious.get("../etc");
    assert!(matches!(path, Err(LibraryError::Unknown { .. })));
    assert!(hub.asked().is_empty());
    assert_eq!(cautious.get("served").unwrap().name(), "served");

    let refused = library(&cache, UnlistedModelPolicy::Refuse).get("org/model");
    assert!(matches!(refused, Err(LibraryError::Unknown { .. })));

    let empty = TempDir::new().unwrap();
    let downloaded = library(&empty, UnlistedModelPolicy::Download).get("org/model");
    assert!(downloaded.is_ok());
}
