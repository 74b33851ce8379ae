//! A line of the file of keys: the key, and what it says about its owner.
//!
//! ```text
//! sk-3b1f…
//! sk-90aa…  name=ann  tenant=research  priority=5  models=Qwen/Qwen3-32B,whisper-*  regions=eu
//! sk-51d0…  name=bot  requests=16  ttft=5s
//! sk-7d20…  name=ops  administration=true
//! sk-c47e…  peer=us-east
//! ```

use std::sync::Arc;
use std::time::Duration;

use common_server::config::HumanDuration;
use pool_discovery::is_region;
use pool_monitor::Engine;
use router_decision::{ApiKeyRequestLimit, ClientOrigin, KnownClient, TenantHash, stable_hash};

const ATTRIBUTES: [&str; 9] = [
    "name",
    "tenant",
    "priority",
    "models",
    "regions",
    "peer",
    "requests",
    "ttft",
    "administration",
];
const NAME_BYTES_MAX: usize = 128;

/// The longest word that may be a heading. Generated keys are longer.
const HEADING_CHARS_MAX: usize = 15;
const KEY_MARKS: [&str; 4] = ["sk", "key", "token", "secret"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyAttributes {
    pub(crate) client: KnownClient,
    /// The attribute `tenant`, which gives the key a cache and stored objects apart from others.
    pub(crate) tenant: Option<Arc<str>>,
    /// `None`: all.
    pub(crate) models: Option<AllowedModels>,
    /// With commas between them. `None`: all.
    pub(crate) regions: Option<String>,
    /// Another cluster's key: it names the tenant and the priority of each request.
    pub(crate) is_peer: bool,
    /// Opens the administration routes, as `gateway.administration` does for every client.
    pub(crate) may_administer: bool,
}

impl KeyAttributes {
    /// For logs, metrics and decisions.
    pub(crate) fn name(&self) -> Option<&str> {
        self.client.key_name.as_deref()
    }
}

/// Names, and beginnings of names that end in `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AllowedModels(Vec<String>);

impl AllowedModels {
    /// `list` has commas between its names.
    pub(crate) fn of(list: &str) -> Self {
        Self(list.split(',').map(str::to_owned).collect())
    }

    pub(crate) fn list(&self) -> String {
        self.0.join(",")
    }

    /// Whether the engine has listed its models, and all of them are allowed.
    pub(crate) fn has_all_of(&self, engine: &Engine) -> bool {
        let listed = engine.models();
        listed.is_some_and(|listed| listed.iter().all(|model| self.has(&model.id)))
    }

    pub(crate) fn has(&self, model: &str) -> bool {
        // To Ollama, a name without a tag means `:latest`.
        let untagged = |name| str::trim_end_matches(name, ":latest");
        self.0
            .iter()
            .any(|allowed| match allowed.strip_suffix('*') {
                Some(beginning) => model.starts_with(beginning),
                None => untagged(allowed.as_str()) == untagged(model),
            })
    }
}

/// The line's key and its other words. Of a wrong line, that is the key which it probably means.
pub(crate) fn split(line: &str) -> (&str, &str) {
    line.split_once(char::is_whitespace).unwrap_or((line, ""))
}

/// Errors never quote the line.
pub(crate) fn parse(line: &str) -> Result<(&str, Option<KeyAttributes>), String> {
    let (key, rest) = split(line);
    check_key(key, rest.is_empty())?;
    if rest.is_empty() {
        return Ok((key, None));
    }

    // A list may have spaces after its commas.
    let rest = rest.replace(", ", ",");
    let [
        name,
        tenant,
        priority,
        models,
        regions,
        peer,
        requests,
        ttft,
        administration,
    ] = attribute_values(&rest)?;
    let name = name.or(peer);

    if regions.is_some_and(|list| !list.split(',').all(is_region)) {
        return Err("`regions` is not a list of names such as eu,us-east".to_owned());
    }
    if !name.is_none_or(is_plain_name) || !tenant.is_none_or(is_plain_name) {
        return Err(format!(
            "a name or tenant has at most {NAME_BYTES_MAX} bytes, of letters, digits and ._-@:/+"
        ));
    }
    if models.is_some_and(|list| list.contains('=')) {
        return Err("`models` has an `=`; attributes are separated by spaces".to_owned());
    }
    if models.is_some_and(|list| list.split(',').any(has_inner_star)) {
        return Err("`models` has a `*` that does not end a name".to_owned());
    }
    let Ok(priority) = priority.map(str::parse).transpose() else {
        return Err("`priority` is not a whole number".to_owned());
    };
    let Ok(may_administer) = administration.unwrap_or("false").parse::<bool>() else {
        return Err("`administration` is neither true nor false".to_owned());
    };

    let attributes = KeyAttributes {
        client: KnownClient {
            tenant: tenant_hash(tenant.or(name), key),
            priority,
            key_name: name.or(tenant).map(Arc::from),
            tenant_name: tenant.or(name).map(Arc::from),
            origin: ClientOrigin::Direct,
            limit: requests.map(|text| parse_limit(text, key)).transpose()?,
            ttft_objective: ttft.map(parse_ttft).transpose()?,
            has_awaited_model: false,
        },
        tenant: tenant.map(Arc::from),
        models: models.map(AllowedModels::of),
        regions: regions.map(str::to_owned),
        is_peer: peer.is_some(),
        may_administer,
    };
    Ok((key, Some(attributes)))
}

/// Refuses the words that nobody has meant as a key, because anybody could guess them.
fn check_key(key: &str, stands_alone: bool) -> Result<(), &'static str> {
    if is_attribute(key) {
        Err("it does not begin with a key; keep a key and its attributes on one line")
    } else if key.contains([',', ';', '|', '"', '\'']) {
        Err(
            "the key has a quote, a comma or another separator; write it bare, with spaces before its attributes",
        )
    } else if !key.is_ascii() {
        Err("the key has a character that is not ASCII; type it anew, and save the file as UTF-8")
    } else if has_markup(key) || (stands_alone && (is_short_name(key) || is_mail_address(key))) {
        Err(
            "it looks like a heading; begin a comment with `#`, and generate a key with `openssl rand -hex 16`",
        )
    } else if key.trim_end_matches('=').contains('=') {
        // Only the padding of Base64 is usual.
        Err("the key has an `=`; write it without a variable's name")
    } else {
        Ok(())
    }
}

/// Such as `[support]`, `keys:` or `---`.
fn has_markup(word: &str) -> bool {
    word.starts_with(['[', '<', '*'])
        || word.ends_with(':')
        || !word.contains(char::is_alphanumeric)
}

/// Such as `api_key` above a column, `==support==`, `prod-keys`, `team1` or a date.
fn is_short_name(word: &str) -> bool {
    let word = word.trim_matches(|char: char| !char.is_alphanumeric());
    let word = word.to_lowercase().replace("api-", "api_");

    // People write such keys by hand, as `sk-ann` or `my-secret-key`.
    let is_marked_as_key =
        word.contains('-') && word.split('-').any(|part| KEY_MARKS.contains(&part));
    let is_name = word
        .trim_end_matches(char::is_numeric)
        .chars()
        .all(|char| char.is_alphabetic() || "_-".contains(char));
    let is_number = !word.contains(char::is_alphabetic);

    (is_name || is_number) && !is_marked_as_key && word.chars().count() <= HEADING_CHARS_MAX
}

fn is_mail_address(word: &str) -> bool {
    word.split_once('@')
        .is_some_and(|(_, domain)| domain.contains('.'))
}

fn has_inner_star(name: &str) -> bool {
    name.strip_suffix('*').unwrap_or(name).contains('*')
}

pub(crate) fn is_attribute(word: &str) -> bool {
    word.split_once('=')
        .is_some_and(|(name, _)| ATTRIBUTES.contains(&name))
}

/// The value of each of [`ATTRIBUTES`], from the words after the key.
fn attribute_values(words: &str) -> Result<[Option<&str>; ATTRIBUTES.len()], String> {
    let mut values = [None; ATTRIBUTES.len()];

    // The key is word 1.
    for (number, word) in (2..).zip(words.split_whitespace()) {
        let (name, value) = word.split_once('=').unwrap_or_default();
        let Some(index) = ATTRIBUTES.iter().position(|known| *known == name) else {
            let known = ATTRIBUTES.join("=, ");
            return Err(format!("word {number} is none of {known}="));
        };

        let value = value.trim_matches(['"', '\'', ',']);
        if value.is_empty() || values[index].is_some() {
            return Err(format!("`{name}` is empty or appears twice"));
        }
        values[index] = Some(value);
    }
    Ok(values)
}

fn parse_limit(text: &str, key: &str) -> Result<ApiKeyRequestLimit, &'static str> {
    let Ok(requests) = text.parse() else {
        return Err("`requests` is not a whole number above 0");
    };

    Ok(ApiKeyRequestLimit {
        key: stable_hash(&("key", tenant_hash(None, key))),
        requests,
    })
}

fn parse_ttft(text: &str) -> Result<Duration, &'static str> {
    match HumanDuration::parse(text) {
        Some(HumanDuration(time)) if !time.is_zero() => Ok(time),
        _ => Err("`ttft` is not a time above 0, such as 5s or 800ms"),
    }
}

fn is_plain_name(name: &str) -> bool {
    let is_plain = |char: char| char.is_alphanumeric() || "._-@:/+".contains(char);
    name.len() <= NAME_BYTES_MAX && name.chars().all(is_plain)
}

/// A key without a tenant is its own tenant. The hash differs from that of a header's tenant, so that
/// no header can name a key's tenant.
fn tenant_hash(tenant: Option<&str>, key: &str) -> TenantHash {
    TenantHash(stable_hash(&tenant.ok_or(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(line: &str) -> KeyAttributes {
        parse(line).unwrap().1.unwrap()
    }

    #[test]
    fn key_line_that_would_be_misread_is_an_error() {
        for line in [
            "key",
            "EU",
            "API-Keys",
            "API keys",
            "[support]",
            "[support] tenant=support",
            "==support==",
            "```text",
            "team-2:",
            "team-a",
            "team1",
            "2027-01-09",
            "alice@example.com",
            "prod-keys",
            "API-Key",
            "-----",
            "key,name",
            "key;name",
            "OPENAI_API_KEY=",
            "OPENAI_API_KEY=sk-1",
            "\"sk-1\"",
            "- sk-1",
            "sk-1 ann",
            "sk-1,name=ann",
            "sk-1 tennant=lab",
            "sk-1 Tenant=lab",
            "sk-1 tenant = lab",
            "sk-1 models=*-8B",
            "sk-1\u{fffd}",
            "sk-1\u{200b}",
            "\u{201c}sk-1\u{201d}",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn key_line_takes_the_keys_that_people_generate() {
        for line in [
            "sk-support",
            "token-abc123",
            "my-secret-key",
            "s3cret",
            "correct-horse-battery",
            "qHzXbTreWkLmPaVdYcNs",
            "/2stM+Q7bmFtZQ==",
            "-x_9Tq3ZkP0",
            "550e8400-e29b-41d4-a716-446655440000",
            "eyJhbGciOiJIUzI1NiJ9.e30.c2ln",
        ] {
            assert_eq!(parse(line), Ok((line, None)));
        }
        assert!(parse("sk-1 models=Qwen*,*").is_ok());
    }

    #[test]
    fn key_line_sets_name_priority_models_and_tenant() {
        let ann = owner("k==\tname=ann  priority=-2 models=\"q, Qwen/*,smol:latest\" tenant=lab");
        assert_eq!((ann.name(), ann.client.priority), (Some("ann"), Some(-2)));
        let models = ann.models.unwrap();
        let asked = ["q", "q:latest", "Qwen/3", "smol", "q:sql", "Q", "Qwen"];
        assert_eq!(
            asked.map(|model| models.has(model)),
            [true, true, true, true, false, false, false]
        );
        let tenant = |line| owner(line).client.tenant;
        assert_eq!(ann.client.tenant, tenant("other name=lab"));
        assert_ne!(tenant("a priority=1"), tenant("b priority=1"));
    }

    #[test]
    fn each_key_of_a_tenant_has_its_own_limit_and_objective() {
        let client = owner("a tenant=lab requests=3 ttft=800ms").client;
        assert_eq!(client.limit.unwrap().requests.get(), 3);
        assert_eq!(client.ttft_objective, Some(Duration::from_millis(800)));
        assert_ne!(client.limit, owner("b tenant=lab requests=3").client.limit);
    }

    #[test]
    fn key_line_errors_do_not_leak_the_key() {
        for line in [
            "name=secret",
            "name=ann secret",
            "secret name=ann modles=q",
            "secret secret name=ann",
            "secret name=a name=b",
            "secret models=",
            "secret priority=high",
            "secret requests=0",
            "secret requests=many",
            "secret ttft=0s",
            "secret ttft=soon",
            "secret administration=no",
            "secret regions=eu;us",
            "secret name=a\"b",
        ] {
            assert!(!parse(line).unwrap_err().contains("secret"), "{line}");
        }
    }
}
