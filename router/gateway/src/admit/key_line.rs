//! A line of the file of keys: the key, and what it says about its owner.
//!
//! ```text
//! sk-3b1f…
//! sk-90aa…  name=ann  tenant=research  priority=5  models=Qwen/Qwen3-32B,whisper-*  regions=eu
//! sk-51d0…  name=bot  requests=16  ttft=5s
//! sk-7d20…  name=ops  administration=true
//! sk-c47e…  peer=us-east
//! ```

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use common_server::config::HumanDuration;
use router_decision::{ApiKeyRequestLimit, ClientOrigin, KnownClient, TenantHash, stable_hash};
use router_discovery::is_region;
use router_monitor::Engine;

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

/// The length of a word that may be a heading. Generated keys are longer.
const HEADING_LETTERS: RangeInclusive<usize> = 3..=15;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyAttributes {
    pub(crate) client: KnownClient,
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

/// A line without any attribute is all key, also with spaces in it. Errors never quote the line.
pub(crate) fn parse(line: &str) -> Result<(&str, Option<KeyAttributes>), String> {
    if !line.split_whitespace().any(is_attribute) {
        return Ok((line, None));
    }
    let (key, rest) = match line.split_once(char::is_whitespace) {
        Some((key, rest)) if !is_attribute(key) => (key, rest),
        _ => return Err("it does not begin with a key".to_owned()),
    };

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
        models: models.map(AllowedModels::of),
        regions: regions.map(str::to_owned),
        is_peer: peer.is_some(),
        may_administer,
    };
    Ok((key, Some(attributes)))
}

/// Why a valid line is probably meant otherwise.
pub(crate) fn warning(key: &str, attributes: Option<&KeyAttributes>) -> Option<&'static str> {
    let models = attributes.and_then(|attributes| attributes.models.as_ref());
    let has_inner_star = |name: &String| name.strip_suffix('*').unwrap_or(name).contains('*');

    if key.contains([' ', ',', '"', '\'']) {
        Some("the key has spaces, commas or quotes")
    } else if attributes.is_none() && is_like_heading(key) {
        Some("the key looks like a heading and is easy to guess; a comment begins with `#`")
    } else if key.trim_end_matches('=').contains('=') {
        // Only the padding of Base64 is usual.
        Some("the key has an `=`, as if it began with a variable's name")
    } else if models.is_some_and(|models| models.0.iter().any(has_inner_star)) {
        Some("`models` has a `*` that is no wildcard, because it does not end a name")
    } else {
        None
    }
}

/// Such as `[support]`, `keys:`, `---`, or a word above a column.
fn is_like_heading(line: &str) -> bool {
    let has_markup = line.starts_with(['[', '<', '*', ';']) || line.ends_with(':');
    let is_rule = !line.contains(char::is_alphanumeric);

    let name = line.to_lowercase().replace("api-", "api_");
    let is_word = HEADING_LETTERS.contains(&name.chars().count())
        && name.chars().all(|char| char.is_alphabetic() || char == '_');

    has_markup || is_rule || is_word
}

fn is_attribute(word: &str) -> bool {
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
    fn suspicious_key_line_gets_a_warning() {
        for (line, gets_a_warning) in [
            ("OPENAI_API_KEY=sk-1", true),
            ("sk-1 models=*-8B", true),
            ("key", true),
            ("API-Keys", true),
            ("[support]", true),
            ("team-2:", true),
            ("-----", true),
            ("sk-support", false),
            ("qHzXbTreWkLmPaVdYcNs", false),
            ("c2stMQ==", false),
            ("sk-1 models=Qwen*,*", false),
        ] {
            let (key, attributes) = parse(line).unwrap();

            assert_eq!(
                warning(key, attributes.as_ref()).is_some(),
                gets_a_warning,
                "{line}"
            );
        }
    }

    #[test]
    fn a_line_without_attributes_is_all_key() {
        for line in ["sk-1", "bmFtZQ==", "a pass phrase", "a=b c=d"] {
            assert_eq!(parse(line), Ok((line, None)));
        }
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
