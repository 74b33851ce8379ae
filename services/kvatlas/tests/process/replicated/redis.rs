//! The same roles on Redis.

use loadtest_testbed::blocking::{RunningKvatlas, block_on, wait_for};
use loadtest_testbed::{Port, Role, Server, redis_store};
use serde_json::json;

use super::cluster::{engine, last_prompt, prepare_scorer, recorded, reusable};
use crate::programs::{prepare, run, testbed, text};
use crate::publisher::{recovered, settled};

/// A Redis server that syncs every write.
struct Redis {
    server: Server,
    /// Of the roles that are started next.
    prefix: &'static str,
}

impl Redis {
    fn absent() -> Self {
        Self::with(&[])
    }

    fn with(lines: &[&str]) -> Self {
        let lines = [&["appendonly yes", "appendfsync always"], lines].concat();
        Self {
            server: block_on(testbed().redis("redis", &lines)),
            prefix: "kvatlas",
        }
    }

    fn ingestor(&self) -> RunningKvatlas {
        self.start_client(prepare(Role::Ingestor, &[]))
    }

    fn scorer(&self) -> RunningKvatlas {
        self.start_client(prepare_scorer(&[]))
    }

    fn start_client(&self, mut client: Server) -> RunningKvatlas {
        client.set(redis_store(self.server.address(Port::Listen)));
        client.set(json!({"store": {"redis": {"prefix": self.prefix}}}));
        RunningKvatlas::start(client)
    }
}

#[test]
fn roles_wait_for_redis_and_survive_its_restart() {
    let mut redis = Redis::absent();
    // Nobody is there yet: alive, and not ready.
    let (one, two) = (redis.ingestor(), redis.ingestor());
    let scorer = redis.scorer();
    for role in [&one, &two, &scorer] {
        assert_eq!(role.get("/healthz").0, 200);
        assert_eq!(role.get("/readyz").0, 503);
    }
    block_on(redis.server.start());
    for role in [&one, &two, &scorer] {
        role.ready();
    }
    let mut publisher = engine(&[&one, &two], "10.1.2.3:8000", &[]);
    publisher.publish(30);
    assert_eq!(settled(&scorer, &publisher)["trust"], "exact");

    block_on(redis.server.kill());
    publisher.publish(20);
    block_on(redis.server.start());
    publisher.publish(recorded() - 50);
    let endpoint = recovered(&scorer, &publisher);
    assert_eq!(endpoint["trust"], "exact");
    assert_eq!(endpoint["incarnation"], 1);
    let (_, whole) = last_prompt();
    wait_for("the whole prompt", || {
        (reusable(&scorer) == whole).then_some(())
    });
    let cold = redis.scorer();
    cold.ready();
    assert_eq!(reusable(&cold), whole);
}

#[test]
fn doctor_at_a_scorer_names_a_full_redis() {
    let mut redis = Redis::with(&["maxmemory 1"]);
    block_on(redis.server.start());
    let scorer = redis.scorer();

    wait_for("the finding", || {
        let found = text(&run(&["doctor", "--http", &scorer.http()]).stdout);
        found.contains("error: memory of Redis").then_some(())
    });
}

#[test]
fn redis_key_prefixes_isolate_stores() {
    let mut redis = Redis::absent();
    block_on(redis.server.start());

    let groups = [("a", "10.1.0.1:8000", 10), ("b", "10.2.0.1:8000", 20)];
    let groups = groups.map(|(prefix, address, messages)| {
        redis.prefix = prefix;
        let (ingestor, scorer) = (redis.ingestor(), redis.scorer());
        ingestor.ready();
        let mut publisher = engine(&[&ingestor], address, &[]);
        publisher.publish(messages);
        (address, ingestor, scorer, publisher)
    });

    for (address, _, scorer, publisher) in &groups {
        assert_eq!(settled(scorer, publisher)["address"], *address);
    }
    for (_, _, scorer, _) in &groups {
        let listed = scorer.get("/v1/endpoints").1;
        assert_eq!(listed.matches(":8000").count(), 1, "{listed}");
    }
}
