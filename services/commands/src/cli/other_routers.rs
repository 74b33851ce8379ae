//! The flags of sglang-router 0.3.2 and vllm-router 0.1.17, for `kvatlas gateway`. Each is taken,
//! ignored with a warning, or refused with what to write instead.

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches};
use services_config::Config;

use super::other_pickers::{ParsedRoleFlags, hidden};

/// Flags that have a setting here.
const TAKEN: &str = "host port prometheus-host prometheus-port policy max-payload-size \
                     pd-disaggregation vllm-pd-disaggregation";

/// Flags without effect, with our setting or the reason.
const IGNORED: [(&str, &str); 13] = [
    ("v", "--log-level"),
    ("log-dir", "the log goes to standard error"),
    (
        "cache-threshold balance-abs-threshold balance-rel-threshold router-temperature",
        "epp.policy",
    ),
    (
        "prefill-policy decode-policy",
        "both are picked by epp.strategy",
    ),
    (
        "eviction-interval-secs max-tree-size",
        "scorer.estimated_lifetime, scorer.index_memory",
    ),
    (
        "max-concurrent-requests queue-size queue-timeout-secs",
        "gateway.requests, epp.flow_control",
    ),
    (
        "request-timeout-secs shutdown-grace-period-secs",
        "gateway.silence_timeout, gateway.drain_timeout",
    ),
    (
        "model-path tokenizer-path chat-template",
        "--model NAME=SOURCE, models",
    ),
    (
        "enable-trace otlp-traces-endpoint",
        "telemetry.otlp.endpoint",
    ),
    (
        "kv-event-source kv-event-replay-source kv-event-block-size kv-event-model",
        "--connect",
    ),
    (
        "dp-aware intra-node-data-parallel-size enable-igw backend cors-allowed-origins",
        "ranks, models and origins are detected from the engines",
    ),
    (
        "worker-startup-timeout-secs worker-startup-check-interval health-failure-threshold \
      health-success-threshold health-check-timeout-secs health-check-interval-secs \
      health-check-endpoint disable-health-check cb-failure-threshold cb-success-threshold \
      cb-timeout-duration-secs cb-window-duration-secs disable-circuit-breaker",
        "engines are watched all the time: epp.scrape",
    ),
    (
        "retry-max-retries retry-initial-backoff-ms retry-max-backoff-ms retry-backoff-multiplier \
      retry-jitter-factor disable-retries",
        "a request reaches at most three engines",
    ),
];

/// Flags without which the gateway would be open, or send requests elsewhere.
const REFUSED: [(&str, &str); 5] = [
    (
        "api-key",
        "every user of a machine can list arguments. Put the key into a file: \
        --set gateway.engine_key=FILE for the engines' key, --keys FILE for those of clients",
    ),
    (
        "tls-cert-path tls-key-path",
        "--set gateway.certificates=DIR, with tls.crt and tls.key in it",
    ),
    (
        "rate-limit-tokens-per-second",
        "limit requests with epp.flow_control.tenant_requests",
    ),
    (
        "service-discovery selector service-discovery-port service-discovery-namespace",
        "set epp.pool.selector, epp.pool.ports and --pool-namespace, or name an InferencePool \
         with --pool-name",
    ),
    (
        "prefill-selector decode-selector",
        "select both kinds of pods, label them llm-d.ai/role, and set gateway.hand_over",
    ),
];

/// Each flag of a table with the text of its row. A row has several flags between spaces.
fn each_flag(
    table: &'static [(&'static str, &'static str)],
) -> impl Iterator<Item = (&'static str, &'static str)> {
    table
        .iter()
        .flat_map(|&(flags, text)| flags.split(' ').map(move |flag| (flag, text)))
}

/// The clap arguments for these flags, hidden from the help.
pub(super) fn flags() -> Vec<Arg> {
    let without_setting = each_flag(&IGNORED)
        .chain(each_flag(&REFUSED))
        .map(|(name, _)| name);
    TAKEN
        .split(' ')
        .chain(without_setting)
        .map(argument)
        .collect()
}

fn argument(name: &'static str) -> Arg {
    let flag = hidden(name).num_args(0..).allow_negative_numbers(true);
    match name {
        "host" | "port" => flag.conflicts_with("listen"),
        "prometheus-host" | "prometheus-port" => flag.conflicts_with("http"),
        _ => flag,
    }
}

pub(super) fn apply(matches: &ArgMatches, flags: &mut ParsedRoleFlags) -> Result<(), clap::Error> {
    let value = |name: &str| Some(matches.get_many::<String>(name)?.next_back()?.as_str());

    if let Some((name, advice)) = each_flag(&REFUSED).find(|(name, _)| value(name).is_some()) {
        let message = format!("--{name} is not supported: {advice}\n");
        return Err(clap::Error::raw(ErrorKind::ValueValidation, message));
    }

    for (name, instead) in each_flag(&IGNORED) {
        // `-v` is a flag of other pickers too, and is listed already.
        if name != "v" && value(name).is_some() {
            flags.ignored.push(format!("--{name} ({instead})"));
        }
    }

    let defaults = Config::default();
    if let Some(address) =
        listen_address(value("host"), value("port"), defaults.gateway.http.port())
    {
        flags.set("gateway.http", &address);
    }
    let metrics_host = value("prometheus-host");
    let metrics_port = value("prometheus-port");
    if let Some(address) = listen_address(metrics_host, metrics_port, defaults.scorer.http.port()) {
        flags.set("gateway.admin_http", &address);
    }

    if value("pd-disaggregation").is_some() || value("vllm-pd-disaggregation").is_some() {
        flags.set("gateway.hand_over", "true");
    }
    if let Some(bytes) = value("max-payload-size") {
        flags.set("gateway.body_bytes", bytes);
    }
    match value("policy") {
        None | Some("cache_aware" | "kv_aware") => {}
        Some("random" | "round_robin" | "power_of_two") => flags.set("epp.strategy", "load"),
        Some(other) => flags
            .ignored
            .push(format!("--policy {other} (epp.strategy)")),
    }
    Ok(())
}

/// The address as a YAML string, if the host or the port is given.
fn listen_address(host: Option<&str>, port: Option<&str>, default_port: u16) -> Option<String> {
    if host.is_none() && port.is_none() {
        return None;
    }

    let host = host.unwrap_or_default().trim_matches(['[', ']']);
    let port = port.map_or_else(|| default_port.to_string(), str::to_owned);
    if host.contains(':') {
        Some(format!("'[{host}]:{port}'"))
    } else {
        Some(format!("'{host}:{port}'"))
    }
}

#[cfg(test)]
mod tests {
    use crate::cli::{Cli, other_pickers};

    fn read(line: &str) -> Result<Cli, String> {
        let args = other_pickers::with_command(line.split(' ').map(Into::into));
        let matches = Cli::with_flags().try_get_matches_from(args);
        let cli = matches.and_then(|matches| Cli::from_matches(&matches));
        cli.map_err(|error| error.to_string())
    }

    #[test]
    fn other_routers_flags_become_gateway_settings() {
        let line = "kvatlas --worker-urls http://a:1 http://b:2 --policy round_robin --host :: \
                    --port 30000 --log-level warning --max-concurrent-requests -1 --disable-retries -v";

        let flags = read(line).unwrap().flags;

        let expected = [
            ("gateway.http", "'[::]:30000'"),
            ("epp.strategy", "load"),
            ("epp.endpoints", r#"["http://a:1","http://b:2"]"#),
            ("telemetry.log_level", r#""warning""#),
        ];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(flags.settings, expected);
        assert_eq!(flags.ignored.len(), 3, "{:?}", flags.ignored);
    }

    #[test]
    fn other_routers_prefill_and_decode_flags_become_gateway_settings() {
        let line = "kvatlas --pd-disaggregation --prefill http://a:1 9001 --prefill http://b:1 \
                    --decode http://c:1 --decode-policy random";

        let flags = read(line).unwrap().flags;

        let expected = [
            ("gateway.hand_over", "true"),
            ("epp.decode_endpoints", r#"["http://c:1"]"#),
            (
                "epp.prefill_endpoints",
                r#"["http://a:1","9001","http://b:1"]"#,
            ),
        ];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(flags.settings, expected);
        assert_eq!(flags.ignored.len(), 1, "{:?}", flags.ignored);
    }

    #[test]
    fn api_key_flag_is_refused_with_advice_and_without_echoing_the_key() {
        let said = read("kvatlas gateway --api-key s3cret").unwrap_err();
        assert!(
            said.contains("gateway.engine_key") && !said.contains("s3cret"),
            "{said}"
        );
    }
}
