//! Agrees on the rules and the limit with the other processes of the prefix.
//!
//! Every process registers its offer in `{prefix}:readers`. Whoever finds that the offers call for
//! another configuration appends it to the stream.
//!
//! Older releases register nothing and cannot read a configuration, so the first one waits for a
//! *challenge*. A mark is put after the server's identity in `meta`. This release ignores the mark.
//! An older process takes it for a failover and begins an epoch, which removes it. A mark that stays
//! shows that no older process runs. An epoch makes scorers load again, so challenges begin only
//! when no process has started for a while, and get rarer.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use common_server::diagnosis::Diagnoses;
use indexer_store::{Offer, configuring, negotiate};
use proto_model::{Configuration, HistoryId, Rules};
use redis::Script;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::error::LinkError;
use crate::link::Link;
use crate::settings::RedisSettings;
use crate::stored::{Keys, encode_batch};

static CONFIGURE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/configure.lua")));

/// Rounds within the time that a registration lasts.
const ROUNDS_PER_REGISTRATION: u32 = 30;

pub(crate) struct Negotiator {
    settings: Arc<RedisSettings>,
    keys: Keys,
    link: Link,
    /// This process's field in `readers`.
    token: String,
    started: Instant,
    /// The epoch, and when this process first saw it.
    epoch: (String, Instant),
    /// Whether no older process can be reading: this one began the history, or has seen a
    /// configuration that Redis may have lost since.
    needs_no_challenge: bool,
    diagnoses: Diagnoses,
}

/// A field of `readers`. Times are milliseconds by the server's clock.
struct Registration {
    offer: Offer,
    renewed_ms: u64,
    uptime_ms: u64,
}

impl Negotiator {
    pub(crate) fn new(settings: Arc<RedisSettings>, link: Link, began_history: bool) -> Self {
        Self {
            keys: Keys::new(&settings.prefix),
            link,
            token: format!("{:032x}", rand::random::<u128>()),
            started: Instant::now(),
            epoch: (String::new(), Instant::now()),
            needs_no_challenge: began_history && !settings.history.keep_format,
            diagnoses: Diagnoses::default(),
            settings,
        }
    }

    pub(crate) async fn run(mut self, closed: CancellationToken) {
        let pause = self.settings.registration / ROUNDS_PER_REGISTRATION;
        let rounds = async {
            loop {
                sleep(pause).await;
                self.negotiate().await;
            }
        };
        let _: Option<()> = closed.run_until_cancelled(Box::pin(rounds)).await;
    }

    /// One round. Appends and watches report a Redis that fails.
    pub(crate) async fn negotiate(&mut self) {
        if let Err(error) = Box::pin(self.round()).await {
            tracing::debug!(%error, "this process could not register in Redis");
        }
    }

    async fn round(&mut self) -> Result<(), LinkError> {
        let now_ms = self.link.server().await?.now().0 / 1000;
        let registered = self.register(now_ms).await?;
        let mut read = redis::cmd("HMGET");
        read.arg(self.keys.meta())
            .arg(&["origin", "epoch", "configuration"]);
        let meta: (Option<u64>, Option<String>, Option<String>) = self.link.command(&read).await?;
        let (Some(origin), Some(epoch), text) = meta else {
            return Ok(());
        };
        let (history, text) = (HistoryId(origin), text.unwrap_or_default());
        let current = offer(&text).map(|Offer { rules, blocks }| Configuration {
            history,
            rules,
            blocks,
        });
        self.needs_no_challenge |= current.is_some();
        let own = self.settings.history.offer();
        let finding = own.finding(current.map(|it| it.blocks));
        self.diagnoses.set(finding.into_iter().collect());
        if epoch != self.epoch.0 {
            self.epoch = (epoch, Instant::now());
        }
        let mut offers: Vec<_> = registered.iter().map(|it| Some(it.offer)).collect();
        if current.is_some() && self.epoch.1.elapsed() < self.settings.registration {
            // After an outage the other processes need a moment to register again.
            offers.push(None);
        }
        let Some(agreed) = negotiate(history, current, &offers) else {
            return Ok(());
        };
        let youngest_ms = registered.iter().map(|it| it.uptime_ms).min().unwrap_or(0);
        let challenge_ms = millis(self.settings.registration / 3);
        let pause_ms = match youngest_ms < challenge_ms {
            true => u64::MAX,
            false => challenge_ms + youngest_ms / 2,
        };
        let mut invocation = CONFIGURE.prepare_invoke();
        invocation.key(self.keys.meta()).key(self.keys.stream());
        invocation.arg(origin).arg(text);
        invocation.arg(format!("{} {}", agreed.rules.0, agreed.blocks));
        invocation.arg(encode_batch(&configuring(agreed, false))?);
        invocation.arg(u8::from(self.needs_no_challenge));
        invocation.arg(now_ms).arg(challenge_ms).arg(pause_ms);
        if self.link.script(&mut invocation).await?.text()? == "done" {
            let (rules, blocks) = (agreed.rules.0, agreed.blocks);
            tracing::info!(rules, blocks, "the store has a new configuration");
            self.needs_no_challenge = true;
        }
        Ok(())
    }

    /// Renews this process's registration, and removes expired ones. Returns the others and its own.
    async fn register(&self, now_ms: u64) -> Result<Vec<Registration>, LinkError> {
        let (key, own) = (self.keys.readers(), self.settings.history.offer());
        let uptime_ms = millis(self.started.elapsed());
        let value = format!("{} {} {now_ms} {uptime_ms}", own.rules.0, own.blocks);
        let mut commands = redis::pipe();
        commands
            .hset(&key, &self.token, value)
            .ignore()
            .hgetall(&key);
        let (fields,): (Vec<(String, String)>,) = self.link.commands(&commands).await?;
        let (mut live, mut expired) = (Vec::new(), Vec::new());
        let lasts_ms = millis(self.settings.registration);
        for (token, value) in fields {
            match registration(&value).filter(|it| it.renewed_ms.abs_diff(now_ms) < lasts_ms) {
                Some(registration) => live.push(registration),
                None => expired.push(token),
            }
        }
        if !expired.is_empty() {
            let remove = redis::Cmd::hdel(&key, expired);
            self.link.command::<()>(&remove).await?;
        }
        Ok(live)
    }
}

/// Reads `RULES BLOCKS`, and ignores what follows.
fn offer(text: &str) -> Option<Offer> {
    let mut numbers = text.split(' ');
    Some(Offer {
        rules: Rules(numbers.next()?.parse().ok()?),
        blocks: numbers.next()?.parse().ok()?,
    })
}

/// Reads `RULES BLOCKS RENEWED UPTIME`, and ignores what follows.
fn registration(text: &str) -> Option<Registration> {
    let mut times = text.split(' ').skip(2);
    Some(Registration {
        offer: offer(text)?,
        renewed_ms: times.next()?.parse().ok()?,
        uptime_ms: times.next()?.parse().ok()?,
    })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
