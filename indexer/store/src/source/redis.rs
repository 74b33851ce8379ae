//! `store.redis`: an index kept in Redis or Valkey.

use std::path::PathBuf;

use common_server::config::{ValidationErrors, host_port};
use serde::{Deserialize, Serialize};

/// The Redis topology.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RedisMode {
    /// One server, or a name that always leads to the master.
    #[default]
    Standalone,
    /// Sentinels, which know the master.
    Sentinel,
    /// Nodes of a Redis Cluster.
    Cluster,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RedisSource {
    /// The addresses of the Redis server, of the Sentinels, or of some nodes of a Redis Cluster.
    /// Write `host:port`, `redis://host:port[/database]`, or `rediss://` for TLS.
    pub urls: Vec<String>,
    /// The Redis topology: `standalone`, `sentinel` or `cluster`.
    pub mode: RedisMode,
    /// The master's name in the Sentinel configuration.
    pub master: Option<String>,
    /// The ACL user. If unset, Redis's default user is used.
    pub username: Option<String>,
    /// A file that holds the password.
    pub password_file: Option<PathBuf>,
    /// The ACL user of the Sentinels.
    pub sentinel_username: Option<String>,
    /// A file that holds the Sentinels' password.
    pub sentinel_password_file: Option<PathBuf>,
    /// The CA that verifies the servers' certificates with `rediss://`, as a PEM file. Default:
    /// system CAs.
    pub ca: Option<PathBuf>,
    /// The client certificate, for `rediss://` servers that require one.
    pub certificate: Option<PathBuf>,
    /// The private key of the client certificate.
    pub key: Option<PathBuf>,
    /// The prefix of all Redis keys. Each prefix holds a separate index.
    pub prefix: String,
    /// The number of Redis replicas that must receive a write before it is acknowledged.
    pub replicas_min: u32,
}

impl Default for RedisSource {
    fn default() -> Self {
        Self {
            urls: Vec::new(),
            mode: RedisMode::Standalone,
            master: None,
            username: None,
            password_file: None,
            sentinel_username: None,
            sentinel_password_file: None,
            ca: None,
            certificate: None,
            key: None,
            prefix: "kvatlas".to_owned(),
            replicas_min: 0,
        }
    }
}

/// Longest prefix, in bytes.
const PREFIX_MAX: usize = 100;

impl RedisSource {
    /// The valid URLs, parsed.
    pub fn targets(&self) -> Vec<RedisUrl> {
        let parsed = self.urls.iter().map(|url| RedisUrl::parse(url, self.mode));
        parsed.filter_map(Result::ok).collect()
    }

    pub fn validate(&self, errors: &mut ValidationErrors) {
        if self.urls.is_empty() {
            let want = "at least one, such as [\"redis://redis-1:6379\"]";
            errors.push("urls", "no URL", want);
        }
        for (index, text) in self.urls.iter().enumerate() {
            if let Err(saw) = RedisUrl::parse(text, self.mode) {
                let want = "redis://host:port[/database], or rediss:// with TLS";
                errors.push(format!("urls.{index}"), saw, want);
            }
        }

        self.check_mode(errors);
        self.check_targets(errors);

        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || ".:-_/".contains(letter);
        let prefix = &self.prefix;
        if prefix.is_empty() || prefix.len() > PREFIX_MAX || !prefix.chars().all(is_allowed) {
            let want = format!("1 to {PREFIX_MAX} letters, digits or . : - _ /");
            errors.push("prefix", format!("{prefix:?}"), want);
        }

        if self.certificate.is_some() != self.key.is_some() {
            let saw = "only one of certificate and key";
            errors.push("certificate", saw, "both or neither");
        }
        self.check_files(errors);
    }

    /// All URLs must agree with each other, and with the other settings.
    fn check_targets(&self, errors: &mut ValidationErrors) {
        let targets = self.targets();
        let Some(first) = targets.first() else {
            return;
        };

        let is_alike =
            |other: &RedisUrl| other.tls == first.tls && other.database == first.database;
        if !targets.iter().all(is_alike) {
            let want = "the same scheme and database in all of them";
            errors.push("urls", "different schemes or databases", want);
        }
        if self.mode == RedisMode::Cluster && first.database != 0 {
            let want = "no database: a cluster has only 0";
            errors.push("urls", format!("database {}", first.database), want);
        }

        let tls_files = [&self.ca, &self.certificate, &self.key];
        if !first.tls && tls_files.iter().any(|file| file.is_some()) {
            let want = "rediss://, or no ca, certificate and key";
            errors.push("urls", "redis://, but files for TLS", want);
        }
    }

    fn check_mode(&self, errors: &mut ValidationErrors) {
        if self.mode == RedisMode::Standalone && self.urls.len() > 1 {
            let saw = format!("{} URLs of one server", self.urls.len());
            errors.push("urls", saw, "one URL, or mode sentinel or cluster");
        }

        match (self.mode, self.master.as_deref()) {
            (RedisMode::Sentinel, None | Some("")) => {
                let want = "the master's name in the Sentinels' configuration";
                errors.push("master", "nothing", want);
            }
            (RedisMode::Standalone | RedisMode::Cluster, Some(_)) => {
                let saw = "a master's name without mode sentinel";
                errors.push("master", saw, "mode: sentinel, or no master");
            }
            _ => {}
        }
    }

    fn check_files(&self, errors: &mut ValidationErrors) {
        for (key, file) in [
            ("password_file", &self.password_file),
            ("sentinel_password_file", &self.sentinel_password_file),
            ("ca", &self.ca),
            ("certificate", &self.certificate),
            ("key", &self.key),
        ] {
            if let Some(file) = file
                && let Err(error) = std::fs::File::open(file)
            {
                let saw = format!("{}: {error}", file.display());
                errors.push(key, saw, "a readable file");
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisUrl {
    pub address: String,
    pub tls: bool,
    pub database: u16,
}

impl RedisUrl {
    /// Parses a URL. The error never quotes text that could be a password.
    fn parse(text: &str, mode: RedisMode) -> Result<Self, String> {
        let (tls, rest) = match text.split_once("://") {
            Some(("redis", rest)) => (false, rest),
            Some(("rediss", rest)) => (true, rest),
            // Other text may be a connection string with a password.
            None if host_port::is_host_port(text) => (false, text),
            _ => return Err("neither redis:// nor rediss://".to_owned()),
        };
        if rest.contains('@') {
            return Err("a login in the URL, where logs may show it; use password_file".to_owned());
        }

        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let database = match database {
            "" => 0,
            number => number
                .parse()
                .map_err(|_| format!("the database {number:?}"))?,
        };

        let has_port = authority.contains(':') && !authority.ends_with(']');
        let address = if has_port {
            authority.to_owned()
        } else if mode == RedisMode::Sentinel {
            format!("{authority}:26379")
        } else {
            format!("{authority}:6379")
        };
        if !host_port::is_host_port(&address) {
            return Err(format!("the address {authority:?}"));
        }

        Ok(Self {
            address,
            tls,
            database,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_of(section: &RedisSource) -> String {
        let mut errors = ValidationErrors::new();
        errors.below("store.redis", |errors| section.validate(errors));
        errors
            .into_result()
            .map_or_else(|errors| errors.to_string(), |()| String::new())
    }

    fn with(urls: &[&str]) -> RedisSource {
        RedisSource {
            urls: urls.iter().map(|&url| url.to_owned()).collect(),
            ..RedisSource::default()
        }
    }

    #[test]
    fn redis_urls_are_validated_against_the_mode() {
        assert_eq!(errors_of(&with(&["redis://a:6379/2"])), "");
        assert!(errors_of(&with(&[])).contains("no URL"));
        assert!(errors_of(&with(&["redis://a:1", "redis://b:1"])).contains("2 URLs"));

        let cluster = RedisSource {
            mode: RedisMode::Cluster,
            ..with(&["redis://a:1", "redis://b:1"])
        };
        assert_eq!(errors_of(&cluster), "");

        let database = RedisSource {
            mode: RedisMode::Cluster,
            ..with(&["redis://a:1/2"])
        };
        assert!(errors_of(&database).contains("database 2"));

        let sentinel = RedisSource {
            mode: RedisMode::Sentinel,
            ..with(&["redis://a:26379"])
        };
        assert!(errors_of(&sentinel).contains("store.redis.master"));
    }

    #[test]
    fn redis_validation_reports_every_error() {
        let section = RedisSource {
            ca: Some("/nowhere/ca.pem".into()),
            key: Some("/nowhere/key.pem".into()),
            prefix: "a{b".to_owned(),
            master: Some("m".to_owned()),
            ..with(&["redis://a:1", "http://b:1"])
        };

        let said = errors_of(&section);

        for part in [
            "urls.1",
            "store.redis.master",
            "store.redis.ca",
            "store.redis.prefix",
            "certificate",
            "rediss://",
        ] {
            assert!(said.contains(part), "no {part:?} in {said}");
        }
    }

    #[test]
    fn redis_urls_parse_with_default_ports() {
        let read = |text, mode| {
            let url = RedisUrl::parse(text, mode)?;
            Ok((url.address, url.tls, url.database))
        };
        let is =
            |address: &str, tls, database| Ok::<_, String>((address.to_owned(), tls, database));

        assert_eq!(
            read("redis://a", RedisMode::Standalone),
            is("a:6379", false, 0)
        );
        assert_eq!(read("a:7", RedisMode::Standalone), is("a:7", false, 0));
        assert_eq!(
            read("rediss://a:7/3", RedisMode::Standalone),
            is("a:7", true, 3)
        );
        assert_eq!(
            read("redis://a", RedisMode::Sentinel),
            is("a:26379", false, 0)
        );
        assert_eq!(
            read("redis://[::1]:7", RedisMode::Cluster),
            is("[::1]:7", false, 0)
        );
        assert_eq!(
            read("redis://[::1]", RedisMode::Cluster),
            is("[::1]:6379", false, 0)
        );
    }

    #[test]
    fn invalid_redis_urls_are_refused_without_echoing_the_password() {
        let said = RedisUrl::parse("redis://me:secret@a:1", RedisMode::Standalone).unwrap_err();
        assert!(
            !said.contains("secret") && said.contains("password_file"),
            "{said}"
        );

        for text in ["a:1,password=x", "redis://", "redis://a:1/x", "redis://a:0"] {
            assert!(
                RedisUrl::parse(text, RedisMode::Standalone).is_err(),
                "{text}"
            );
        }
    }
}
