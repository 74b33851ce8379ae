//! The flags of other endpoint pickers, which their Helm charts always pass. All are accepted,
//! except those that would send requests to other endpoints.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches};
use common_server::config::{MAX_FILE_BYTES, read_text};
use pool_discovery::PickerConfig;

/// The configuration of plugins, as a file and as text.
const CONFIG_FILE: &str = "config-file";
const CONFIG_TEXT: &str = "config-text";
const LOG_FORMAT: &str = "zap-encoder";
/// An engine serves its metrics and its API at one port.
const SCHEME: &str = "model-server-metrics-scheme";

/// Flags without effect, each with the equivalent setting or the reason.
const IGNORED: [(&str, &str); 20] = [
    (
        "ha-enable-leader-election enable-leader-election",
        "any number of pickers work at the same time",
    ),
    ("tracing", "telemetry.otlp.endpoint"),
    ("enable-pprof", "there is no profiler to serve"),
    (
        "emit-endpoint-scores",
        "the log says why an endpoint was picked",
    ),
    (
        "tls-min-version tls-cipher-suites",
        "TLS 1.2 and 1.3 are served",
    ),
    (
        "enable-cert-reload",
        "certificates are read again when they change",
    ),
    ("grpc-max-recv-msg-size", "epp.serve.message_bytes"),
    (
        "grpc-max-send-msg-size",
        "messages to the gateway are short",
    ),
    ("refresh-metrics-interval", "epp.scrape.interval"),
    (
        "refresh-prometheus-metrics-interval",
        "metrics are made when they are asked for",
    ),
    ("metrics-staleness-threshold", "epp.scrape.stale_after"),
    (
        "metrics-endpoint-auth metrics-cert-dir metrics-client-ca-file",
        "metrics are served to whoever reaches the port",
    ),
    ("enable-grpc-stream-metrics", "they are always there"),
    (
        "allow-experimental-plugins",
        "there are no plugins to allow",
    ),
    (
        "model-server-metrics-https-insecure-skip-verify",
        "certificates are always verified: see SSL_CERT_FILE and epp.pool.server_name",
    ),
    (
        "model-server-metrics-port model-server-metrics-path",
        "load is read from /metrics of the endpoint itself",
    ),
    (
        "total-queued-requests-metric total-running-requests-metric \
         kv-cache-usage-percentage-metric lora-info-metric cache-info-metric",
        "the names that vLLM and SGLang use are known",
    ),
    ("max-num-endpoints", "epp.choices"),
    (
        "zap-devel zap-stacktrace-level zap-time-encoding",
        "telemetry.log_format",
    ),
    ("zap-log-level v", "telemetry.log_level"),
];

/// Flags that would send requests elsewhere, each with its only accepted value and advice.
const REFUSED: [(&str, &str, &str); 6] = [
    (
        "endpoint-selector",
        "",
        "name a pool (--pool-name), or list endpoints (--endpoint)",
    ),
    (
        "endpoint-target-ports",
        "",
        "name a pool (--pool-name), or list endpoints (--endpoint)",
    ),
    (
        "disable-endpoint-subset-filter",
        "false",
        "leave it out: requests stay within the gateway's subset",
    ),
    (
        "destination-endpoint-hint-key",
        "x-gateway-destination-endpoint",
        "leave it out: the endpoint is named in x-gateway-destination-endpoint",
    ),
    (
        "destination-endpoint-hint-metadata-namespace",
        "envoy.lb",
        "leave it out: the endpoint is named in envoy.lb",
    ),
    (
        "kubeconfig",
        "",
        "set the environment variable KUBECONFIG, or run in the cluster",
    ),
];

/// The parsed flags of a role.
#[derive(Debug, Default)]
pub struct ParsedRoleFlags {
    /// As `section.key` and YAML.
    pub settings: Vec<(String, String)>,
    /// Flags of other pickers without effect, each with the reason or the setting to use.
    pub ignored: Vec<String>,
}

impl ParsedRoleFlags {
    pub(super) fn of_other_pickers(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        for name in names() {
            // The last occurrence wins, as in the other pickers. The lookup fails for commands that
            // lack the flag.
            if let Ok(Some(mut values)) = matches.try_get_many::<String>(name)
                && let Some(value) = values.next_back()
            {
                flags
                    .apply(name, value)
                    .map_err(|reason| clap::Error::raw(ErrorKind::ValueValidation, reason))?;
            }
        }
        Ok(flags)
    }

    fn apply(&mut self, name: &str, value: &str) -> Result<(), String> {
        let refused = REFUSED.iter().find(|(flag, ..)| *flag == name);
        match (name, value) {
            (CONFIG_FILE | CONFIG_TEXT, "") => {}
            // Charts pass the default too, which must not turn off the TLS of the settings.
            (SCHEME, "" | "http") => {}
            (SCHEME, scheme) => self.set("epp.pool.scheme", scheme),
            (CONFIG_FILE, path) => {
                let text = read_text(path.as_ref(), MAX_FILE_BYTES)
                    .map_err(|error| format!("--{name} {path}: {error}"))?;
                self.configure(name, &text)?;
            }
            (CONFIG_TEXT, text) => self.configure(name, text)?,
            (LOG_FORMAT, "json") => self.set("telemetry.log_format", "json"),
            (LOG_FORMAT, _) => self.set("telemetry.log_format", "text"),
            _ => match refused {
                Some((_, harmless, _)) if value == *harmless => {}
                Some((.., advice)) => return Err(format!("--{name} is not supported: {advice}")),
                None => self.ignored.extend(explained(name)),
            },
        }
        Ok(())
    }

    /// Applies the parts of an EndpointPickerConfig that have a setting here.
    fn configure(&mut self, flag: &str, text: &str) -> Result<(), String> {
        let config = PickerConfig::read(text).map_err(|error| format!("--{flag}: {error}"))?;

        if config.by_load {
            self.set("epp.strategy", "load");
        }
        if let Some(waiting) = config.saturated_waiting {
            self.set("epp.policy.saturated_waiting", &waiting.to_string());
        }
        if let Some(usage) = config.saturated_kv_usage {
            self.set("epp.policy.saturated_kv_usage", &usage.to_string());
        }
        if let Some(tokens) = config.prefill_threshold {
            self.set("epp.prefill_threshold", &tokens.to_string());
        }
        if config.always_prefill {
            self.set("epp.always_prefill", "true");
        }
        if config.flow_control {
            self.set("epp.flow_control.enabled", "true");
        }

        if !config.ignored.is_empty() {
            let names: Vec<String> = config.ignored.into_iter().collect();
            let names = names.join(", ");
            self.ignored.push(format!("--{flag}: {names}"));
        }
        Ok(())
    }

    pub(super) fn set(&mut self, key: &str, value: &str) {
        self.settings.push((key.to_owned(), value.to_owned()));
    }
}

/// Inserts the command `epp` if the command line has no command and names a pool. The charts of
/// other pickers pass only flags to the image. With other routers' workers it is `gateway`.
pub(super) fn with_command(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args: Vec<OsString> = args.into_iter().collect();
    let begins = |word: &OsString, start: &str| word.to_string_lossy().starts_with(start);
    let names_worker = |word: &OsString| begins(word, "--worker-urls") || begins(word, "--decode");
    let flag_first = args.get(1).is_some_and(|word| begins(word, "-"));

    if flag_first && args.iter().any(|word| begins(word, "--pool-name")) {
        args.insert(1, "epp".into());
    } else if flag_first && args.iter().any(names_worker) {
        args.insert(1, "gateway".into());
    }
    args
}

/// Every flag, each once.
fn names() -> impl Iterator<Item = &'static str> {
    let ignored = IGNORED.iter().flat_map(|(flags, _)| flags.split(' '));
    let refused = REFUSED.iter().map(|(flag, ..)| *flag);
    let read = [CONFIG_FILE, CONFIG_TEXT, LOG_FORMAT, SCHEME];
    read.into_iter().chain(refused).chain(ignored)
}

fn explained(name: &str) -> Option<String> {
    let is_named = |flags: &str| flags.split(' ').any(|flag| flag == name);
    let (_, instead) = IGNORED.iter().find(|(flags, _)| is_named(flags))?;
    Some(format!("--{name} ({instead})"))
}

/// The clap arguments for these flags, hidden from the help.
pub(super) fn flags() -> Vec<Arg> {
    names().map(hidden).collect()
}

pub(super) fn hidden(name: &'static str) -> Arg {
    let flag = Arg::new(name)
        .long(name)
        .hide(true)
        .action(ArgAction::Append)
        .num_args(0..=1)
        .default_missing_value("true");
    match name {
        "v" => flag.short('v'),
        _ => flag,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;

    fn read(flags: &[&str]) -> Result<ParsedRoleFlags, String> {
        let args = ["kvatlas", "epp"].iter().chain(flags).copied();
        let matches = Cli::with_flags().try_get_matches_from(args);
        let read = matches.and_then(|matches| {
            let (_, of_command) = matches.subcommand().unwrap();
            ParsedRoleFlags::of_other_pickers(of_command)
        });
        read.map_err(|error| error.to_string())
    }

    #[test]
    fn llm_d_chart_flags_are_translated_or_listed_as_ignored() {
        let flags = read(&[
            "--pool-name",
            "qwen",
            "--pool-group",
            "inference.networking.k8s.io",
            "--zap-encoder",
            "json",
            "--v=4",
            "--tracing=false",
            "--metrics-endpoint-auth=false",
            "--enable-pprof",
            "--disable-endpoint-subset-filter=false",
        ]);
        let flags = flags.unwrap();

        let json = ("telemetry.log_format".to_owned(), "json".to_owned());
        assert_eq!(flags.settings, [json]);
        let ignored = flags.ignored.join("; ");
        for name in ["--v (", "--tracing (", "--metrics-endpoint-auth ("] {
            assert!(ignored.contains(name), "{ignored}");
        }
        assert_eq!(flags.ignored.len(), 4, "{ignored}");
    }

    #[test]
    fn metrics_scheme_flag_turns_tls_on_and_never_off() {
        let https = read(&["--model-server-metrics-scheme=https"]).unwrap();
        let http = read(&["--model-server-metrics-scheme=http"]).unwrap();

        assert_eq!(
            https.settings,
            [("epp.pool.scheme".to_owned(), "https".to_owned())]
        );
        assert!(http.settings.is_empty());
    }

    #[test]
    fn flags_without_a_command_start_a_picker_if_they_name_a_pool() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let completed = with_command(words("kvatlas --v 4 --pool-name=q"));
        assert_eq!(completed, words("kvatlas epp --v 4 --pool-name=q"));
        for line in ["kvatlas", "kvatlas --help", "kvatlas gateway --pool-name q"] {
            assert_eq!(with_command(words(line)), words(line));
        }
    }

    #[test]
    fn picker_flags_accept_separate_values_and_the_last_one_wins() {
        let flags = read(&[
            "-v",
            "2",
            "--v",
            "5",
            "--zap-encoder=json",
            "--zap-encoder",
            "console",
        ]);

        let text = ("telemetry.log_format".to_owned(), "text".to_owned());
        assert_eq!(flags.unwrap().settings, [text]);
    }

    #[test]
    fn unsupported_picker_flags_that_affect_routing_are_refused() {
        let refused = read(&["--endpoint-selector", "app=qwen"]).unwrap_err();
        assert!(refused.contains("--pool-name"), "{refused}");
        let refused = read(&["--disable-endpoint-subset-filter"]).unwrap_err();
        assert!(refused.contains("subset"), "{refused}");
        assert!(read(&["--no-such-flag"]).is_err());
    }

    #[test]
    fn endpoint_picker_config_is_translated_to_settings() {
        let config = "{kind: EndpointPickerConfig, plugins: [{type: queue-scorer}], \
                      saturationDetector: {queueDepthThreshold: 9}, flowControl: {}}";

        let flags = read(&["--config-text", config]).unwrap();

        let expected = [
            ("epp.strategy", "load"),
            ("epp.policy.saturated_waiting", "9"),
        ];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(flags.settings, expected);
        assert_eq!(flags.ignored, ["--config-text: flowControl"]);

        let missing = read(&["--config-file=/no/such/file.yaml"]).unwrap_err();
        assert!(missing.contains("/no/such/file.yaml"), "{missing}");
    }
}
