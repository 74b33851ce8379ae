//! Engines that have announced themselves before.
//!
//! An engine publishes only when it gets a request, and gets one only when it has published. So
//! after a restart of either side, a silent connection from its host brings it back.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use super::may_announce;

/// How long an engine that is not heard is remembered.
const MEMORY: Duration = Duration::from_secs(3600);
/// How often an unchanged list is written, since files that look unused are deleted.
const REWRITE_INTERVAL: Duration = Duration::from_secs(60);
const ENGINES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct Remembered {
    /// For each engine, where its connection came from, and when it was last connected.
    engines: BTreeMap<SocketAddr, (IpAddr, Instant)>,
    file: Option<PathBuf>,
    saved: Option<(String, Instant)>,
}

impl Remembered {
    /// The file has a line `ADDRESS PEER` for each engine. The settings may have changed since.
    pub(super) async fn load(file: Option<PathBuf>, trusted: &[IpNet]) -> Self {
        let path = file.clone();
        let read = tokio::task::spawn_blocking(|| std::fs::read_to_string(path?).ok());
        let text = read.await.ok().flatten().unwrap_or_default();
        let mut remembered = Self {
            file,
            ..Self::default()
        };
        for (address, peer) in text.lines().filter_map(|line| line.split_once(' ')) {
            if let Ok(address) = address.parse() {
                remembered.hear(address, &[peer.parse().ok()], trusted, Instant::now());
            }
        }
        remembered
    }

    pub(super) fn hear(
        &mut self,
        engine: SocketAddr,
        named_by: &[Option<IpAddr>],
        trusted: &[IpNet],
        now: Instant,
    ) {
        let mut peers = named_by.iter().flatten();
        let peer = peers.find(|peer| may_announce(**peer, engine.ip(), trusted));
        let fits = self.engines.len() < ENGINES_MAX || self.engines.contains_key(&engine);
        if let Some(peer) = peer.filter(|_| fits) {
            self.engines.insert(engine, (*peer, now));
        }
    }

    /// The engines that these silent connections may come from. Forgets those that are long gone.
    pub(super) fn behind(&mut self, silent: &[IpAddr], now: Instant) -> Vec<SocketAddr> {
        let mut back = Vec::new();
        self.engines.retain(|engine, (peer, heard)| {
            if silent.contains(peer) {
                back.push(*engine);
                *heard = now;
            }
            now.duration_since(*heard) < MEMORY
        });
        back
    }

    pub(super) fn has_peer(&self, peer: IpAddr) -> bool {
        self.engines.values().any(|(known, _)| *known == peer)
    }

    pub(super) async fn save(&mut self) {
        let lines = self.engines.iter();
        let text: String = lines
            .map(|(engine, (peer, _))| format!("{engine} {peer}\n"))
            .collect();
        let is_saved =
            |(saved, at): &(String, Instant)| *saved == text && at.elapsed() < REWRITE_INTERVAL;
        let Some(file) = self
            .file
            .clone()
            .filter(|_| !self.saved.as_ref().is_some_and(is_saved))
        else {
            return;
        };
        self.saved = Some((text.clone(), Instant::now()));
        let write = move || {
            let new = file.with_extension("announced-new");
            std::fs::write(&new, text).and_then(|()| std::fs::rename(new, file))
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(%error, "announced endpoints are not saved, and are lost at a restart");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_engine_returns_with_a_connection_from_its_host() {
        let folder = tempfile::tempdir().unwrap();
        let file = Some(folder.path().join("saved"));
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        let [own, named]: [SocketAddr; 2] =
            ["10.0.0.1:80", "10.0.0.2:80"].map(|it| it.parse().unwrap());
        let (peer, now) = (own.ip(), Instant::now());
        let mut before = Remembered::load(file.clone(), &trusted).await;
        before.hear(own, &[Some(peer)], &trusted, now);
        before.hear(named, &[Some(peer)], &trusted, now);
        before.save().await;

        let mut after = Remembered::load(file.clone(), &trusted).await;
        assert_eq!(after.behind(&[named.ip()], now), []);
        assert_eq!(after.behind(&[peer], now), [own, named]);
        after.behind(&[], now + MEMORY);
        assert!(!after.has_peer(peer));
        let mut stricter = Remembered::load(file, &[]).await;
        assert_eq!(stricter.behind(&[peer], now), [own]);
    }
}
