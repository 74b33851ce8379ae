//! Remembers the engines that joined the pool by publishing KV events, so that they can rejoin after a
//! restart of the engine or of this process.
//!
//! An engine publishes only when it gets a request, and gets requests only after it has published. To
//! break that deadlock, a remembered engine rejoins as soon as its host connects, before any event.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::task::spawn_blocking;

use super::may_announce;

/// How long an engine without a connection is remembered.
const TTL: Duration = Duration::from_secs(3600);
/// How often an unchanged list is written, since files that look unused are deleted.
const REWRITE_INTERVAL: Duration = Duration::from_secs(60);
/// Beyond this, the engines that have been without a connection for longest are forgotten.
const ENGINES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct RememberedEngines {
    engines: BTreeMap<SocketAddr, LastConnection>,
    file: Option<PathBuf>,
    /// The file's text, and when it was written.
    saved: Option<(String, Instant)>,
}

struct LastConnection {
    host: IpAddr,
    seen_at: Instant,
}

impl RememberedEngines {
    /// The file has a line `ADDRESS HOST` for each engine. Each line is checked again, because the
    /// trusted networks may have changed.
    pub(super) async fn load(file: Option<PathBuf>, trusted: &[IpNet]) -> Self {
        let text = match &file {
            Some(file) => tokio::fs::read_to_string(file).await.unwrap_or_default(),
            None => String::new(),
        };

        let mut remembered = Self {
            file,
            ..Self::default()
        };
        for (address, host) in text.lines().filter_map(|line| line.split_once(' ')) {
            if let Ok(address) = address.parse() {
                remembered.remember(address, &[host.parse().ok()], trusted, Instant::now());
            }
        }
        remembered
    }

    /// Remembers the engine with the first host of `named_by` that may announce it.
    pub(super) fn remember(
        &mut self,
        engine: SocketAddr,
        named_by: &[Option<IpAddr>],
        trusted: &[IpNet],
        now: Instant,
    ) {
        let mut hosts = named_by.iter().flatten().copied();
        if let Some(host) = hosts.find(|host| may_announce(*host, engine.ip(), trusted)) {
            self.engines
                .insert(engine, LastConnection { host, seen_at: now });
        }
    }

    /// The engines that these silent connections may come from. Forgets engines past their TTL.
    pub(super) fn engines_behind(
        &mut self,
        silent_hosts: &[IpAddr],
        now: Instant,
    ) -> Vec<SocketAddr> {
        let mut reconnected = Vec::new();
        for (engine, connection) in &mut self.engines {
            if silent_hosts.contains(&connection.host) {
                connection.seen_at = now;
                reconnected.push(*engine);
            }
        }

        self.engines
            .retain(|_, connection| now.duration_since(connection.seen_at) < TTL);
        self.forget_surplus();
        reconnected
    }

    fn forget_surplus(&mut self) {
        let Some(surplus @ 1..) = self.engines.len().checked_sub(ENGINES_MAX) else {
            return;
        };

        let mut oldest_first = Vec::from_iter(self.engines.keys().copied());
        oldest_first.sort_by_cached_key(|engine| self.engines[engine].seen_at);
        for engine in &oldest_first[..surplus] {
            self.engines.remove(engine);
        }
    }

    pub(super) fn has_host(&self, host: IpAddr) -> bool {
        self.engines
            .values()
            .any(|connection| connection.host == host)
    }

    pub(super) async fn save(&mut self) {
        let Some(file) = self.file.clone() else {
            return;
        };

        let text: String = self
            .engines
            .iter()
            .map(|(engine, connection)| format!("{engine} {}\n", connection.host))
            .collect();
        if let Some((saved_text, saved_at)) = &self.saved
            && *saved_text == text
            && saved_at.elapsed() < REWRITE_INTERVAL
        {
            return;
        }
        self.saved = Some((text.clone(), Instant::now()));

        let replace_file = move || {
            let temporary = file.with_extension("announced-new");
            std::fs::write(&temporary, text)?;
            std::fs::rename(temporary, file)
        };
        if let Ok(Err(error)) = spawn_blocking(replace_file).await {
            tracing::warn!(%error, "announced endpoints are not saved, and are lost at a restart");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn remembered_engine_is_restored_when_its_host_connects() {
        let folder = tempfile::tempdir().unwrap();
        let file = Some(folder.path().join("saved"));
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        let [own, named]: [SocketAddr; 2] =
            ["10.0.0.1:80", "10.0.0.2:80"].map(|text| text.parse().unwrap());
        let (host, now) = (own.ip(), Instant::now());
        let mut before = RememberedEngines::load(file.clone(), &trusted).await;
        before.remember(own, &[Some(host)], &trusted, now);
        before.remember(named, &[Some(host)], &trusted, now);
        before.save().await;

        let mut after = RememberedEngines::load(file.clone(), &trusted).await;
        assert_eq!(after.engines_behind(&[named.ip()], now), []);
        assert_eq!(after.engines_behind(&[host], now), [own, named]);
        after.engines_behind(&[], now + TTL);
        assert!(!after.has_host(host));
        let mut stricter = RememberedEngines::load(file, &[]).await;
        assert_eq!(stricter.engines_behind(&[host], now), [own]);
    }

    #[test]
    fn engines_that_have_left_make_room_for_a_new_one() {
        let mut remembered = RememberedEngines::default();
        let began = Instant::now();
        let old_host = IpAddr::from([10, 0, 0, 2]);
        for port in 0..ENGINES_MAX as u16 {
            remembered.remember((old_host, port).into(), &[Some(old_host)], &[], began);
        }

        let later = began + Duration::from_secs(1);
        let new = SocketAddr::from(([10, 0, 0, 1], 80));
        remembered.remember(new, &[Some(new.ip())], &[], later);
        remembered.engines_behind(&[], later);

        assert_eq!(remembered.engines_behind(&[new.ip()], later), [new]);
        assert_eq!(remembered.engines.len(), ENGINES_MAX);
    }
}
