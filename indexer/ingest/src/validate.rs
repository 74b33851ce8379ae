//! Finds all mistakes in the settings at once.

use std::collections::BTreeSet;
use std::fmt::Debug;

use proto_model::Endpoint;
use proto_model::engine::EngineHasher;

use crate::{AddressError, Identity, IngestSettings, TcpAddress};

/// The most ranks of one engine.
const RANKS: u32 = 1024;

/// One mistake: the field, what was seen, and the fix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub(crate) String);

impl IngestSettings {
    /// Checks everything and returns all mistakes, not only the first.
    pub fn validate(&self) -> Result<(), Vec<ConfigError>> {
        let mut errors = Vec::new();
        if self.bind.is_empty() && self.connect.is_empty() {
            errors.push("neither bind nor connect names a socket; give at least one".to_owned());
        }
        self.check_bind(&mut errors);
        self.check_connect(&mut errors);
        self.check_models(&mut errors);
        self.check_numbers(&mut errors);
        if let Err(problem) = Endpoint::new(&self.cluster, "x") {
            errors.push(format!("cluster: {problem}"));
        }
        match errors.is_empty() {
            true => Ok(()),
            false => Err(errors.into_iter().map(ConfigError).collect()),
        }
    }

    fn check_bind(&self, errors: &mut Vec<String>) {
        let mut used = Vec::new();
        for (index, bind) in self.bind.iter().enumerate() {
            let field = |name: &str| format!("bind[{index}].{name}");
            let ranks = bind.ranks.get();
            check_ranks(&field("ranks"), ranks, errors);
            check_ports(&field("address"), &bind.address, ranks, &mut used, errors);
            let last = ranks - 1;
            if let Some(port) = bind.replay_port
                && u32::from(port).saturating_add(last) > u32::from(u16::MAX)
            {
                let problem = AddressError::RankBeyondPorts { port, rank: last };
                errors.push(format!("{}: {problem}", field("replay_port")));
            }
            self.check_identity(&field("identity"), bind.identity.as_ref(), errors);
        }
    }

    fn check_connect(&self, errors: &mut Vec<String>) {
        let mut used = Vec::new();
        for (index, connect) in self.connect.iter().enumerate() {
            let field = |name: &str| format!("connect[{index}].{name}");
            let ranks = connect.ranks.get();
            check_ranks(&field("ranks"), ranks, errors);
            let replay = connect.replay.as_ref().map(|replay| ("replay", replay));
            for (name, address) in [("address", &connect.address)].into_iter().chain(replay) {
                let field = field(name);
                if address.port() == 0 || address.host() == "*" {
                    errors.push(format!(
                        "{field} is {address}; name a host and a port other than 0 to connect to"
                    ));
                } else {
                    check_ports(&field, address, ranks, &mut used, errors);
                }
            }
            self.check_identity(&field("identity"), connect.identity.as_ref(), errors);
        }
    }

    fn check_identity(&self, field: &str, identity: Option<&Identity>, errors: &mut Vec<String>) {
        let Some(identity) = identity else { return };
        let cluster = identity.cluster.as_deref().unwrap_or(&self.cluster);
        if let Err(problem) = Endpoint::new(cluster, &identity.address) {
            errors.push(format!("{field}: {problem}"));
        }
        if identity.model.is_empty() {
            errors.push(format!("{field}.model is empty; give a name"));
        }
    }

    fn check_models(&self, errors: &mut Vec<String>) {
        let mut names = BTreeSet::new();
        for (index, model) in self.models.iter().enumerate() {
            let field = format!("models[{index}]");
            let aliases = model.aliases.iter().map(|alias| ("aliases", alias));
            for (part, name) in std::iter::once(("name", &model.name)).chain(aliases) {
                if name.is_empty() {
                    errors.push(format!("{field}.{part} is empty; give a name"));
                } else if !names.insert(name) {
                    errors.push(format!(
                        "{field}.{part} {name:?} is used before; model names and aliases must differ"
                    ));
                }
            }
            if model.block_size == Some(0) {
                errors.push(format!(
                    "{field}.block_size is 0; give the engine's --block-size, or leave it out"
                ));
            }
            if let Some(Err(problem)) = model.hash.clone().map(EngineHasher::new) {
                errors.push(format!("{field}.hash: {problem}"));
            }
            for (index, adapter) in model.adapters.iter().enumerate() {
                if adapter.name.is_empty() {
                    errors.push(format!(
                        "{field}.adapters[{index}].name is empty; give a name"
                    ));
                }
            }
        }
    }

    fn check_numbers(&self, errors: &mut Vec<String>) {
        let (bounds, backoff) = (&self.bounds, self.backoff);
        let (message, queue) = (bounds.message_bytes, bounds.queue_bytes);
        errors.extend(out_of_order(
            "bounds.message_bytes",
            message,
            "bounds.queue_bytes",
            queue,
        ));
        // A semaphore counts the queue's bytes in KiB.
        errors.extend(out_of_order(
            "bounds.queue_bytes",
            queue.get(),
            "1 TiB",
            1 << 40,
        ));
        errors.extend(out_of_order(
            "backoff.min",
            backoff.min,
            "backoff.max",
            backoff.max,
        ));
    }
}

fn out_of_order<T: PartialOrd + Debug>(
    low_field: &str,
    low: T,
    high_field: &str,
    high: T,
) -> Option<String> {
    (low > high).then(|| {
        format!("{low_field} ({low:?}) exceeds {high_field} ({high:?}); it must be at most that")
    })
}

fn check_ranks(field: &str, seen: u32, errors: &mut Vec<String>) {
    if seen > RANKS {
        errors.push(format!(
            "{field} is {seen}; at most {RANKS} ranks can be listened to"
        ));
    }
}

/// Each rank needs a port that no earlier entry uses.
fn check_ports(
    field: &str,
    first: &TcpAddress,
    ranks: u32,
    used: &mut Vec<(String, TcpAddress)>,
    errors: &mut Vec<String>,
) {
    for rank in 0..ranks.min(RANKS) {
        let address = match first.for_rank(rank) {
            Ok(address) if address.port() == 0 => continue,
            Ok(address) => address,
            Err(problem) => return errors.push(format!("{field}: {problem}")),
        };
        match used.iter().find(|(_, other)| *other == address) {
            Some((other, _)) => errors.push(format!(
                "{other} and {field} both use {address}; give each its own"
            )),
            None => used.push((field.to_owned(), address)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{BindSettings, ConnectSettings, ModelSettings};

    #[test]
    fn a_bound_socket_is_enough() {
        let bind = vec![BindSettings::new("tcp://*:5557".parse().unwrap())];
        assert_eq!(
            IngestSettings {
                bind,
                ..IngestSettings::default()
            }
            .validate(),
            Ok(())
        );
    }

    #[test]
    fn all_mistakes_come_at_once() {
        let mut bind = BindSettings::new("tcp://*:65535".parse().unwrap());
        bind.ranks = bind.ranks.saturating_add(1);
        let mut connect = ConnectSettings::new("tcp://*:1".parse().unwrap());
        connect.identity = Some(Identity {
            cluster: None,
            address: "a b".to_owned(),
            model: String::new(),
        });
        let mut model = ModelSettings::new("m");
        model.aliases = vec!["m".to_owned()];
        model.block_size = Some(0);
        let mut config = IngestSettings {
            bind: vec![bind],
            connect: vec![connect],
            cluster: "a/b".to_owned(),
            models: vec![model],
            ..IngestSettings::default()
        };
        config.backoff.min = Duration::from_secs(60);
        config.bounds.queue_bytes = std::num::NonZeroUsize::MIN;
        let errors = config.validate().unwrap_err();
        let has = |text: &str| errors.iter().any(|error| error.to_string().contains(text));
        for text in [
            "bind[0].address",
            "connect[0].address is tcp://*:1",
            "connect[0].identity: ",
            "connect[0].identity.model is empty",
            "models[0].aliases \"m\"",
            "models[0].block_size",
            "backoff.min",
            "bounds.message_bytes",
            "cluster",
        ] {
            assert!(has(text), "{text} not in {errors:#?}");
        }
        assert_eq!(errors.len(), 9);
        let errors = IngestSettings::default().validate().unwrap_err();
        assert!(errors[0].to_string().contains("neither bind nor connect"));
        assert_eq!(errors.len(), 1);
    }

    #[test]
    fn ports_that_overlap_are_named() {
        let mut first = BindSettings::new("tcp://*:5557".parse().unwrap());
        first.ranks = first.ranks.saturating_add(1);
        let second = BindSettings::new("tcp://*:5558".parse().unwrap());
        let config = IngestSettings {
            bind: vec![first, second],
            ..IngestSettings::default()
        };
        let errors = config.validate().unwrap_err();
        let expected =
            "bind[0].address and bind[1].address both use tcp://*:5558; give each its own";
        assert_eq!(errors, [ConfigError(expected.to_owned())]);
    }
}
