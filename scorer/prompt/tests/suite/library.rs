//! Models are loaded lazily, once, and no more of them than allowed.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

use scorer_prompt::{
    LibraryError, LibrarySettings, ModelLibrary, ModelLocation, ModelSource, ServingSettings,
    TokenizeOptions,
};
use tempfile::TempDir;

fn recorded_model() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/vllm/model")
}

fn library(models: &[(&str, &Path)], config: LibrarySettings) -> ModelLibrary {
    let models = models.iter().map(|(name, directory)| {
        let location = ModelLocation::Directory(directory.to_path_buf());
        (
            (*name).to_owned(),
            ModelSource {
                location,
                options: ServingSettings::default(),
            },
        )
    });
    ModelLibrary::new(LibrarySettings {
        models: models.collect(),
        ..config
    })
}

#[test]
fn concurrent_requests_for_a_cold_model_load_it_once() {
    let directory = recorded_model();
    let library = library(&[("m", &directory)], LibrarySettings::default());
    assert!(library.loaded("m").is_none());

    let barrier = Barrier::new(8);
    let models = thread::scope(|scope| {
        let load = || {
            barrier.wait();
            library.get("m").unwrap()
        };
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(load)).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect::<Vec<_>>()
    });

    assert!(models.iter().all(|model| Arc::ptr_eq(model, &models[0])));
    assert!(Arc::ptr_eq(&library.loaded("m").unwrap(), &models[0]));
}

#[test]
fn library_evicts_the_least_recently_used_model() {
    let directory = recorded_model();
    let models = [
        ("a", directory.as_path()),
        ("b", &directory),
        ("c", &directory),
    ];
    let library = library(
        &models,
        LibrarySettings {
            capacity: 2,
            ..LibrarySettings::default()
        },
    );

    for name in ["a", "b", "a", "c"] {
        library.get(name).unwrap();
    }

    let loaded = ["a", "b", "c"].map(|name| library.loaded(name).is_some());
    assert_eq!(loaded, [true, false, true]);
}

#[test]
fn load_failures_are_cached_for_their_ttl_and_evict_no_model() {
    static SECONDS: AtomicU64 = AtomicU64::new(0);
    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    fn now() -> Instant {
        *START.get_or_init(Instant::now) + Duration::from_secs(SECONDS.load(Ordering::SeqCst))
    }
    let late = TempDir::new().unwrap();
    let good = recorded_model();
    let config = LibrarySettings {
        capacity: 2,
        failure_ttl: Duration::from_secs(10),
        now,
        ..LibrarySettings::default()
    };
    let library = library(
        &[
            ("late", late.path()),
            ("good", &good),
            ("none", Path::new("/nonexistent")),
        ],
        config,
    );
    library.get("good").unwrap();
    library.get("none").unwrap_err();

    let error = library.get("late").unwrap_err();
    assert!(matches!(&error, LibraryError::Load(_)));
    for name in ["tokenizer.json", "tokenizer_config.json"] {
        fs::copy(good.join(name), late.path().join(name)).unwrap();
    }
    assert!(library.get("late").is_err(), "remembered");
    SECONDS.store(11, Ordering::SeqCst);
    assert!(library.get("late").is_ok(), "tried again");

    assert!(library.loaded("good").is_some(), "failures made room");
}

#[test]
fn unconfigured_model_error_says_what_to_configure() {
    let library = library(&[], LibrarySettings::default());
    let error = library.get("/etc/passwd").unwrap_err();
    assert!(matches!(&error, LibraryError::Unknown { .. }));
    assert_eq!(
        error.to_string(),
        "model \"/etc/passwd\" is not configured; add it to the configured models, with its directory or its hub name"
    );
}

#[test]
fn models_share_the_limit_of_the_token_cache_but_no_tokens() {
    let directory = recorded_model();
    let options = TokenizeOptions {
        add_special_tokens: false,
        truncate: None,
        truncate_right: false,
    };

    // The capacity, the hits, the misses and the bypassed segments.
    for (token_cache_bytes, expected) in [
        (None, [128 << 20, 1, 2, 0]),
        (Some(1 << 20), [1 << 20, 1, 2, 0]),
        (Some(0), [0, 0, 3, 3]),
    ] {
        let settings = LibrarySettings {
            token_cache_bytes,
            ..LibrarySettings::default()
        };
        let library = library(&[("a", &directory), ("b", &directory)], settings);
        for name in ["a", "b", "a"] {
            let model = library.get(name).unwrap();
            model
                .tokenize("One text.".to_owned(), options, None)
                .unwrap();
        }

        let stats = library.token_cache_stats();
        let seen = [
            stats.capacity_bytes,
            stats.hits,
            stats.misses,
            stats.bypassed,
        ];
        assert_eq!(seen, expected);
    }
}
