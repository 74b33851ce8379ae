//! The commands that empty caches, at a simulated vLLM with offload tiers.

use std::net::SocketAddr;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, post, wait_for};
use serde_json::{Value, json};
use simulator::engine::VllmVersion;
use simulator::{EngineSim, EventsEndpoint, SimConfig};
use tokio::runtime::Runtime;

use crate::programs::{parsed, run, start, text};

/// A vLLM with a CPU tier, behind a gateway whose scorer is another process.
struct Deployment {
    engine: EngineSim,
    scorer: RunningKvatlas,
    gateway: RunningKvatlas,
    _runtime: Runtime,
}

impl Deployment {
    fn start(scorer_args: &[&str]) -> Self {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut config = SimConfig {
            models: vec!["q".to_owned()],
            development: true,
            speed: 0.0,
            events: Some(EventsEndpoint::Bind(any)),
            replay: Some(any),
            ..SimConfig::default()
        };
        config.engine.generation = VllmVersion::V0_32;
        config.engine.cpu_tokens = 10_000;
        let runtime = Runtime::new().expect("a runtime");
        let engine = runtime.block_on(EngineSim::start(config)).expect("started");

        let address = engine.address().to_string();
        let pool = ["--endpoint", &address];
        let scorer = start(Role::StandaloneWithPicker, &[&pool, scorer_args].concat());
        let grpc = scorer.grpc().replace("http://", "");
        let with_scorer = [&pool[..], &["--scorer", &grpc]].concat();
        let gateway = start(Role::GatewayWithoutIndex, &with_scorer);
        wait_for("the engine", || {
            let (_, pool) = gateway.get("/v1/pool");
            pool.contains(r#""state":"up""#).then_some(())
        });

        Self {
            engine,
            scorer,
            gateway,
            _runtime: runtime,
        }
    }

    /// Returns the cached tokens, once the index has the prompt's events.
    fn compute(&self, token: u32) -> Value {
        let url = format!("http://{}/v1/completions", self.engine.address());
        let body = json!({"prompt": vec![token; 65], "max_tokens": 1});
        let answer: Value = post(&url, &body.to_string()).1.parse().expect("JSON");

        wait_for("the prompt in the CPU tier", || {
            (self.score(token)["servable_tokens"] == 64).then_some(())
        });
        answer["usage"]["prompt_tokens_details"]["cached_tokens"].clone()
    }

    fn score(&self, token: u32) -> Value {
        let query = json!({"model": "q", "tokens": vec![token; 65], "include_servable": true});
        let (_, answer) = self.scorer.post("/v1/score", &query.to_string());
        answer.parse::<Value>().expect("JSON")["endpoints"][0].clone()
    }

    /// Returns the command's notes.
    fn command(&self, args: &[&str]) -> String {
        let http = self.gateway.http();
        let output = run(&[&["pool"], args, &["--json", "--http", &http]].concat());

        assert!(output.status.success(), "{output:?}");
        assert_eq!(parsed(&output)["engines"][0]["ok"], true);
        text(&output.stderr)
    }
}

#[test]
fn pause_and_offloaded_reset_empty_the_cpu_tier_in_engine_and_index() {
    let deployment = Deployment::start(&[]);

    for (command, token) in [(&["pause"][..], 10), (&["reset", "--offloaded"], 20)] {
        deployment.compute(token);

        assert_eq!(deployment.command(command), "");
        assert_eq!(deployment.command(&["load-weights", "/new"]), "");
        deployment.command(&["resume"]);
        deployment.compute(token + 1);

        assert_eq!(deployment.score(token), Value::Null, "{command:?}");
        assert_eq!(deployment.compute(token), 0, "{command:?}");
    }
}

#[test]
fn load_weights_alone_empties_the_gpu_and_the_cpu_tier() {
    let deployment = Deployment::start(&[]);
    deployment.compute(10);

    assert_eq!(deployment.command(&["load-weights", "/new"]), "");

    assert_eq!(deployment.compute(10), 0);
}

#[test]
fn load_weights_is_refused_for_the_storage_tier_of_a_remote_scorer() {
    let deployment = Deployment::start(&["--shared-tier=disk"]);
    deployment.compute(10);
    wait_for("the gateway's scorer", || {
        (deployment.gateway.get("/v1/endpoints").0 == 200).then_some(())
    });

    let refused = run(&[
        "pool",
        "load-weights",
        "/new",
        "--http",
        &deployment.gateway.http(),
    ]);

    let said = text(&refused.stderr);
    assert!(said.contains("a storage tier"), "{said}");
    assert_eq!(deployment.compute(10), 64);
}
