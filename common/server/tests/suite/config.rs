//! Configuration as an operator meets it: files, variables, overrides, and
//! the messages for what is wrong with them.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use common_server::config::{
    ByteSize, HumanDuration, ListenAddress, MAX_FILE_BYTES, Sources, ValidationErrors, yaml,
};
use serde::{Deserialize, Serialize};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Demo {
    scorer: Scorer,
    connect: Vec<String>,
    sizes: Vec<u16>,
    store: Store,
    models: BTreeMap<String, Model>,
    note: Option<String>,
    labels: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Scorer {
    http_listen: ListenAddress,
    deadline: HumanDuration,
    cache_size: ByteSize,
    max_prompts: u16,
    fast: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Store {
    Memory,
    Disk,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Model {
    block_size: u32,
    #[serde(default)]
    alias: String,
}

impl Default for Demo {
    fn default() -> Self {
        Self {
            scorer: Scorer::default(),
            connect: Vec::new(),
            sizes: Vec::new(),
            store: Store::Memory,
            models: BTreeMap::new(),
            note: Some("by default".to_owned()),
            labels: BTreeMap::new(),
        }
    }
}

impl Default for Scorer {
    fn default() -> Self {
        Self {
            http_listen: ListenAddress::any(8090),
            deadline: HumanDuration::from_secs(5),
            cache_size: ByteSize::mib(64),
            max_prompts: 100,
            fast: false,
        }
    }
}

fn check(demo: &Demo, errors: &mut ValidationErrors) {
    if demo.scorer.max_prompts == 0 {
        errors.push("scorer.max_prompts", 0, "1 or more");
    }
}

/// Loads `yaml` with variables and overrides, both as `name=value`.
fn load(yaml: &str, variables: &[&str], overrides: &[&str]) -> Result<Demo, ValidationErrors> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(yaml.as_bytes()).unwrap();
    load_file(Some(file.path()), variables, overrides)
}

fn load_file(
    path: Option<&Path>,
    variables: &[&str],
    overrides: &[&str],
) -> Result<Demo, ValidationErrors> {
    let pairs = |list: &[&str]| -> Vec<(String, String)> {
        let pair = |entry: &&str| {
            let (name, value) = entry.split_once('=').unwrap();
            (name.to_owned(), value.to_owned())
        };
        list.iter().map(pair).collect()
    };
    Sources::new(path, pairs(overrides))
        .with_environment(pairs(variables))
        .load(check)
}

/// The message, with the file's name made the same for every run.
fn message(yaml: &str, variables: &[&str], overrides: &[&str]) -> String {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("demo.yaml");
    std::fs::write(&path, yaml).unwrap();
    let error = load_file(Some(&path), variables, overrides).unwrap_err();
    error
        .to_string()
        .replace(&path.display().to_string(), "demo.yaml")
}

#[test]
fn empty_config_gives_defaults() {
    assert_eq!(load_file(None, &[], &[]).unwrap(), Demo::default());
    assert_eq!(load("", &[], &[]).unwrap(), Demo::default());
    assert_eq!(
        load("# only a comment\n", &[], &[]).unwrap(),
        Demo::default()
    );
}

#[test]
fn a_section_with_all_keys_commented_out_is_the_default() {
    let yaml = "scorer:\n  # fast: true\nconnect:\nmodels:\n";
    assert_eq!(load(yaml, &[], &[]).unwrap(), Demo::default());
    assert_eq!(load("note: ~\n", &[], &[]).unwrap().note, None);
}

#[test]
fn list_in_the_place_of_a_section_is_an_error() {
    for (yaml, overrides) in [
        ("scorer: [8090]\n", &[][..]),
        ("models: {a: [16]}\n", &[]),
        ("scorer: {fast: true}\n", &["scorer=[]"]),
    ] {
        let errors = load(yaml, &[], overrides).unwrap_err().to_string();

        assert!(
            errors.contains("a list") && errors.contains("a section"),
            "{errors}"
        );
    }
}

#[test]
fn key_without_a_value_is_an_error_unless_a_default_applies() {
    assert_eq!(
        load("scorer: {deadline: }\n", &[], &[]).unwrap(),
        Demo::default()
    );
    assert!(load("note:\n", &[], &["note=given"]).is_ok());
    assert!(
        load(
            "labels: {a: null}\nnote: null\nconnect:\n- # old\n",
            &[],
            &[]
        )
        .is_ok()
    );

    for (yaml, overrides, named) in [
        (
            "store: disk\nnote:\n",
            &[][..],
            "note: saw a key without a value",
        ),
        ("note: # to come\n", &[], "note: saw a key without a value"),
        ("labels:\n  a: !env\n", &[], "unsupported tag `!env`"),
        ("labels: {a: b, 7}", &[], "labels.7: saw a key without"),
        ("labels: {'a:1': null}", &[], "after a colon and a space"),
        (
            "models: {a: {block_size: null}}",
            &[],
            "block_size: saw nothing",
        ),
        ("", &["labels={a: }"], "labels.a: saw a key without"),
        ("nte:\n", &[], "nte: saw an unknown key"),
    ] {
        let seen = message(yaml, &[], overrides);

        assert!(
            seen.starts_with("1 mistake") && seen.contains(named),
            "{seen}"
        );
    }
}

#[test]
fn empty_variable_or_override_is_an_error_and_only_null_unsets() {
    for text in ["", " ", "#keys"] {
        for setting in ["note", "connect", "scorer"] {
            let pair = format!("{setting}={text}");
            let variable = format!("KVATLAS__{}", pair.to_uppercase());

            for seen in [message("", &[&variable], &[]), message("", &[], &[&pair])] {
                assert!(seen.contains(&format!("{setting}: saw nothing")), "{seen}");
            }
        }
    }

    let unset = load("note: a\n", &["KVATLAS__NOTE=null"], &[]);
    assert_eq!(unset.unwrap().note, None);
}

#[test]
fn override_of_a_section_keeps_its_other_settings_and_that_of_a_map_replaces_it() {
    let yaml = "scorer: {fast: true}\nmodels: {a: {block_size: 1}}\n";
    let overrides = ["scorer={max_prompts: 7}", "models={b: {block_size: 2}}"];

    let demo = load(yaml, &[], &overrides).unwrap();

    assert_eq!((demo.scorer.fast, demo.scorer.max_prompts), (true, 7));
    assert_eq!(Vec::from_iter(demo.models.keys()), ["b"]);
}

#[test]
fn config_precedence_is_override_then_environment_then_file() {
    let yaml = "scorer: {deadline: 1s, max_prompts: 1, cache_size: 1MiB}\n";
    let variables = [
        "KVATLAS__SCORER__DEADLINE=2s",
        "KVATLAS__SCORER__MAX_PROMPTS=2",
        "OTHER__SCORER__FAST=true",
        "KVATLAS_CONFIG=x",
    ];

    let demo = load(yaml, &variables, &["scorer.deadline=3s"]).unwrap();

    assert_eq!(demo.scorer.deadline, HumanDuration::from_secs(3));
    assert_eq!(demo.scorer.max_prompts, 2);
    assert_eq!(demo.scorer.cache_size, ByteSize::mib(1));
    assert!(!demo.scorer.fast);
}

#[test]
fn config_parses_quoted_numbers_and_booleans() {
    let file = "scorer: {max_prompts: '7', fast: 'true'}\nsizes: ['16', ' 32']\nnote: '0.9'";
    let demo = load(file, &[], &[]).unwrap();
    assert_eq!((demo.scorer.max_prompts, demo.scorer.fast), (7, true));
    assert_eq!(demo.sizes, [16, 32]);
    assert_eq!(demo.note.as_deref(), Some("0.9"));

    for wrong in ["'0.9'", "'70000'", "seven"] {
        let file = format!("scorer: {{max_prompts: {wrong}}}");
        assert!(load(&file, &[], &[]).is_err(), "{wrong}");
    }
}

#[test]
fn variables_and_overrides_set_lists_maps_and_strings() {
    let variables = [
        "KVATLAS__CONNECT=tcp://*:5557, tcp://b:1",
        "KVATLAS__SIZES=[16, 32]",
        "KVATLAS__NOTE=1.10",
        "KVATLAS__SCORER__HTTP_LISTEN=[::1]:80",
        "KVATLAS__STORE=memory",
    ];
    let overrides = [
        "models.\"org/m-2.5\".block_size=16",
        "models.\"org/m-2.5\".alias=*x",
        "connect.1=tcp://c:1",
    ];

    let demo = load("", &[], &["models={7: {block_size: 16}}"]).unwrap();
    assert_eq!(demo.models["7"].block_size, 16);

    let demo = load("connect: [x]\n", &variables[1..], &["connect.1=y"]).unwrap();
    assert_eq!(demo.connect, ["x", "y"]);

    let demo = load("", &variables, &overrides[..2]).unwrap();
    assert_eq!(demo.connect, ["tcp://*:5557", "tcp://b:1"]);
    assert_eq!(demo.sizes, [16, 32]);
    assert_eq!(demo.note.as_deref(), Some("1.10"));
    assert_eq!(demo.scorer.http_listen.host(), "::1");
    assert_eq!(demo.models["org/m-2.5"].block_size, 16);
    assert_eq!(demo.models["org/m-2.5"].alias, "*x");
}

#[test]
fn config_accepts_lenient_spellings_of_values() {
    let yaml = "\u{feff}store: Disk\rconnect: a, ~/b,\rscorer: {http_listen: 9, cache_size: 6.7108864e+07}";
    let demo = load(yaml, &[], &[]).unwrap();
    let home = std::env::home_dir().unwrap().join("b");
    assert_eq!(demo.connect, ["a", home.to_str().unwrap()]);
    assert_eq!(demo.store, Store::Disk);
    assert_eq!(demo.scorer.http_listen, ListenAddress::any(9));
    assert_eq!(demo.scorer.cache_size, ByteSize::mib(64));
    let demo = load(r#"{"note": "\ud83d\ude00"}"#, &[], &[]).unwrap();
    assert_eq!(demo.note.as_deref(), Some("😀"));
}

#[test]
fn config_round_trips_through_yaml() {
    let yaml = "store: disk\nmodels: {\"a.b\": {block_size: 16}}\nnote: ~\n";
    let demo = load(yaml, &[], &[]).unwrap();
    assert_eq!(demo.store, Store::Disk);
    let printed = yaml::to_string(&demo).unwrap();
    assert_eq!(load(&printed, &[], &[]).unwrap(), demo, "{printed}");
}

#[test]
fn config_errors_are_all_reported_at_once() {
    let yaml = "\
# a file with everything wrong
scorer:
  http-listen: :1
  deadline: 5
  max_prompts: 70000
  fast: 'yes'
  cache_size: 5 m
  block_size: 3
conect: []
connect: {}
sizes:
  - 16
  - many
  - -1
models:
  a:
    alias: no block size
  b: {block_size: [1], color: red}
  c: {block_size: 16}
store: dis
max_prompts: 2
";
    let variables = ["KVATLAS__SCORER__FASTT=true", "KVATLAS__SIZES__X=1"];
    let overrides = ["scorer..x=1", "scorer.fast.deep=1", "nonsense=1"];

    let seen = message(yaml, &variables, &overrides);

    assert_eq!(
        seen.trim_end(),
        include_str!("../golden/mistakes.txt").trim_end()
    );
}

#[test]
fn config_validation_error_names_its_source_beside_type_errors() {
    let seen = message("note: []\nscorer:\n  max_prompts: 0\n", &[], &[]);
    assert_eq!(
        seen,
        "2 mistakes in the configuration\
         \n  note: saw a list, want text (demo.yaml line 1)\
         \n  scorer.max_prompts: saw 0, want 1 or more (demo.yaml line 3)"
    );

    let seen = message("", &["KVATLAS__SCORER__MAX_PROMPTS=0"], &[]);
    assert!(
        seen.ends_with("(environment variable KVATLAS__SCORER__MAX_PROMPTS)"),
        "{seen}"
    );
}

#[test]
fn unreadable_config_file_error_names_the_cause() {
    let seen = message("a: [1\nb: 2\n", &[], &[]);
    assert!(seen.contains("want valid YAML (demo.yaml line "), "{seen}");

    let seen = message("a: 1\na: 2\n", &[], &[]);
    assert!(seen.contains("duplicate mapping key `a`"), "{seen}");

    for (text, cause) in [
        ("scorer:\n\tmax_prompts: 1\n", "tabs disallowed"),
        ("```yaml\nscorer: {}\n```\n", "unexpected character: ``'"),
        ("scorer:\n\u{a0} max_prompts: 1\n", "a no-break space"),
    ] {
        let seen = message(text, &[], &[]);
        assert!(seen.contains(cause), "{seen}");
    }

    let seen = message("- a\n", &[], &[]);
    assert!(seen.contains("want lines of the form key: value"), "{seen}");

    let seen = message(
        &format!("a: {}1{}", "[".repeat(80), "]".repeat(80)),
        &[],
        &[],
    );
    assert!(seen.contains("too large or too complex"), "{seen}");

    let seen = message(&"[".repeat(1_000_000), &[], &[]);
    assert!(seen.contains("want valid YAML"), "{seen}");

    let long = "#".repeat(usize::try_from(MAX_FILE_BYTES).unwrap() + 1);
    let seen = message(&long, &[], &[]);
    assert!(seen.contains("want a file of at most 1 MiB"), "{seen}");

    let absent = load_file(Some(Path::new("/no/such/file.yaml")), &[], &[]);
    let seen = absent.unwrap_err().to_string();
    assert!(seen.contains("/no/such/file.yaml"), "{seen}");

    let absent = load_file(
        Some(Path::new("/no/such/file.yaml")),
        &[],
        &["no.such.key=1"],
    );
    let seen = absent.unwrap_err().to_string();
    assert!(
        seen.starts_with("1 mistake"),
        "the file comes first: {seen}"
    );
}

#[test]
fn no_override_can_panic_the_reader() {
    for value in ["", "*", "&a *a", "{", "!x y", "[[[[[[", "\u{0}", "? x"] {
        for path in [
            "scorer", "connect", "models.a", "store", "note", "sizes.0", "",
        ] {
            let _ = load("", &[], &[format!("{path}={value}").as_str()]);
        }
    }
}
