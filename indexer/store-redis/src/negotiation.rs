//! Makes all processes that share a Redis store use one format version (`Rules`) and one limit on
//! blocks. Otherwise their copies of the index would differ.
//!
//! Every process registers its offer, the version and the limit that it supports, in
//! `{prefix}:readers`. A process that finds that the offers call for another configuration appends
//! it to the stream.
//!
//! Each process reads `maxmemory` itself. Only one that has the index lowers a default limit.

use std::sync::{Arc, LazyLock};

use indexer_store::{AgreementFindings, ConfigurationOffer, configuring, negotiate};
use proto_model::{Configuration, HistoryId, Revision, Rules};
use redis::Script;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::budget;
use crate::epoch::open;
use crate::error::LinkError;
use crate::follow::StreamFollower;
use crate::link::{MasterLink, ServerInfo, millis};
use crate::memory::MemoryWarningReporter;
use crate::metrics::RedisMetrics;
use crate::settings::RedisSettings;
use crate::stored::{RedisKeyNames, encode_batch};

static CONFIGURE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/configure.lua")));

/// Polls within the time that a registration lasts.
const POLLS_PER_REGISTRATION: u32 = 30;

/// Polls for which an offer still counts after its registration has gone. A step of the server's
/// clock makes all registrations look expired, and the format must not switch before they are renewed.
const GRACE_POLLS: u32 = 5;

pub(crate) struct ConfigurationNegotiator {
    settings: Arc<RedisSettings>,
    keys: RedisKeyNames,
    link: MasterLink,
    follower: StreamFollower,
    metrics: RedisMetrics,
    /// This process's field in `readers`.
    token: String,
    started: Instant,
    epoch: String,
    /// When this process first saw `epoch`.
    epoch_seen_at: Instant,
    /// The rules that were last seen in force. Redis may have lost them since.
    rules_seen: Option<Rules>,
    /// The distinct offers that count, each with the polls since it was last in `readers`.
    offers: Vec<(ConfigurationOffer, u32)>,
    findings: AgreementFindings,
    memory_findings: MemoryWarningReporter,
}

/// A field of `readers`. Times are milliseconds by the server's clock.
struct RegisteredOffer {
    offer: ConfigurationOffer,
    renewed_ms: u64,
}

impl ConfigurationNegotiator {
    pub(crate) fn new(
        settings: Arc<RedisSettings>,
        link: MasterLink,
        follower: StreamFollower,
        metrics: RedisMetrics,
    ) -> Self {
        Self {
            keys: RedisKeyNames::new(&settings.prefix),
            link,
            follower,
            metrics,
            token: format!("{:032x}", rand::random::<u128>()),
            started: Instant::now(),
            epoch: String::new(),
            epoch_seen_at: Instant::now(),
            rules_seen: None,
            offers: Vec::new(),
            findings: AgreementFindings::new(settings.state.offer()),
            memory_findings: MemoryWarningReporter::default(),
            settings,
        }
    }

    pub(crate) async fn run(mut self, closed: CancellationToken) {
        let pause = self.settings.registration / POLLS_PER_REGISTRATION;
        let polls = async {
            loop {
                sleep(pause).await;
                self.negotiate().await;
            }
        };
        let _: Option<()> = closed.run_until_cancelled(Box::pin(polls)).await;
    }

    /// Runs one poll. An error is not returned, because appends and watches report a failing Redis.
    pub(crate) async fn negotiate(&mut self) {
        if let Err(error) = Box::pin(self.poll()).await {
            tracing::debug!(%error, "this process could not register in Redis");
        }
    }

    async fn poll(&mut self) -> Result<(), LinkError> {
        let server = self.link.server().await?;
        let capacity = self.observe_memory(&server);

        let now_ms = server.now().0 / 1000;
        let registered = self.register(now_ms).await?;
        self.note_offers(&registered);

        let mut read = redis::cmd("HMGET");
        read.arg(self.keys.meta())
            .arg(&["origin", "epoch", "configuration", "total"]);
        let meta: (Option<u64>, Option<String>, Option<String>, Option<u64>) =
            self.link.command(&read).await?;
        let (Some(origin), Some(epoch), current_text, total) = meta else {
            // Redis has lost its data. Leases wait for a configuration, so no append may notice that.
            let opened = open(&self.link, &self.keys, Revision(0)).await?;
            self.metrics.opened(&opened);
            return Ok(());
        };

        let history = HistoryId(origin);
        let current_text = current_text.unwrap_or_default();
        let current =
            offer(&current_text).map(|ConfigurationOffer { rules, blocks, .. }| Configuration {
                history,
                rules,
                blocks,
            });
        self.observe(epoch, current);

        let mut offers: Vec<_> = self.offers.iter().map(|(offer, _)| *offer).collect();
        for offer in &mut offers {
            offer.capacity = capacity;
        }
        if let Some(rules) = self.rules_seen
            && self.is_epoch_new()
        {
            // The processes that have yet to register may know no later rules, and may ask for the
            // limit in force. Only a lack of memory lowers it meanwhile.
            offers.push(ConfigurationOffer {
                rules,
                blocks: current.map_or(0, |current| current.blocks),
                is_default: true,
                capacity,
            });
        }

        let held = if total == Some(0) {
            Some(0)
        } else {
            self.follower.blocks()
        };
        let Some(agreed) = negotiate(history, current, &offers, held) else {
            return Ok(());
        };

        let mut invocation = CONFIGURE.prepare_invoke();
        invocation.key(self.keys.meta()).key(self.keys.stream());
        invocation.arg(origin).arg(current_text);
        invocation.arg(format!("{} {}", agreed.rules.0, agreed.blocks));
        invocation.arg(encode_batch(&configuring(agreed, false))?);

        if self.link.script(&mut invocation).await?.text()? == "done" {
            tracing::info!(
                rules = agreed.rules.0,
                blocks = agreed.blocks,
                "the store has a new configuration"
            );
            self.rules_seen = Some(agreed.rules);
        }
        Ok(())
    }

    /// Updates the findings and the metrics of Redis's memory. Returns the blocks that fit into it.
    fn observe_memory(&mut self, server: &ServerInfo) -> Option<u64> {
        self.metrics.memory(server.memory.unwrap_or_default());
        self.memory_findings.report(server, &self.settings.prefix);

        let capacity = server.maxmemory().map(budget::capacity);
        let watched = self.follower.status().borrow().watched.clone();
        if let Some(watched) = watched {
            watched.set_capacity(capacity);
        }
        capacity.map(|capacity| capacity.blocks)
    }

    /// Whether other processes may not have registered again after an outage.
    fn is_epoch_new(&self) -> bool {
        self.epoch_seen_at.elapsed() < self.settings.registration
    }

    fn note_offers(&mut self, registered: &[RegisteredOffer]) {
        let is_epoch_new = self.is_epoch_new();
        self.offers.retain_mut(|(_, polls)| {
            *polls += 1;
            is_epoch_new || *polls <= GRACE_POLLS
        });

        for process in registered {
            self.offers.retain(|(offer, _)| *offer != process.offer);
            self.offers.push((process.offer, 0));
        }
    }

    /// Records the epoch and the configuration that Redis has, and reports a configuration that
    /// differs from this process's own.
    fn observe(&mut self, epoch: String, current: Option<Configuration>) {
        if let Some(current) = current {
            self.rules_seen = Some(current.rules);
        }

        self.findings.report(current);

        if epoch != self.epoch {
            self.epoch = epoch;
            self.epoch_seen_at = Instant::now();
        }
    }

    /// Renews this process's registration, and removes expired ones. Returns all that were there.
    async fn register(&self, now_ms: u64) -> Result<Vec<RegisteredOffer>, LinkError> {
        let key = self.keys.readers();

        let own = self.settings.state.offer();
        let uptime_ms = millis(self.started.elapsed());
        let kind = if own.is_default { "default" } else { "set" };
        let value = format!("{} {} {now_ms} {uptime_ms} {kind}", own.rules.0, own.blocks);

        let mut commands = redis::pipe();
        commands.hset(&key, &self.token, value).ignore();
        commands.hgetall(&key);
        let (fields,): (Vec<(String, String)>,) = self.link.commands(&commands).await?;

        let ttl_ms = millis(self.settings.registration);
        let mut registered = Vec::new();
        let mut expired = Vec::new();
        for (token, value) in fields {
            let process = registration(&value);
            let has_expired =
                |process: &RegisteredOffer| process.renewed_ms.abs_diff(now_ms) >= ttl_ms;
            if process.as_ref().is_none_or(has_expired) {
                expired.push(token);
            }
            registered.extend(process);
        }

        if !expired.is_empty() {
            let remove = redis::Cmd::hdel(&key, expired);
            self.link.command::<()>(&remove).await?;
        }
        Ok(registered)
    }
}

pub(crate) async fn rules_in_force(
    link: &MasterLink,
    keys: &RedisKeyNames,
) -> Result<Rules, LinkError> {
    let read = redis::Cmd::hget(keys.meta(), "configuration");
    let text: Option<String> = link.command(&read).await?;

    let in_force = text.as_deref().and_then(offer);
    Ok(in_force.map_or(Rules::FIRST, |in_force| in_force.rules))
}

/// Reads `RULES BLOCKS`, and ignores what follows.
fn offer(text: &str) -> Option<ConfigurationOffer> {
    let mut numbers = text.split(' ');
    let rules = Rules(numbers.next()?.parse().ok()?);
    Some(ConfigurationOffer::fixed(
        rules,
        numbers.next()?.parse().ok()?,
    ))
}

/// Reads `RULES BLOCKS RENEWED UPTIME default|set`, and ignores what follows. Only 0.6.0 reads the
/// uptime, and it deletes an offer that has none.
fn registration(text: &str) -> Option<RegisteredOffer> {
    let mut words = text.split(' ').skip(2);
    let renewed_ms = words.next()?.parse().ok()?;
    let kind = words.nth(1)?;

    let offer = ConfigurationOffer {
        is_default: kind == "default",
        ..offer(text)?
    };
    Some(RegisteredOffer { offer, renewed_ms })
}
