//! The environment variables that `huggingface_hub` reads.

use std::path::PathBuf;

use ureq::http::Uri;
use ureq::{Error, Proxy};

use super::{DEFAULT_ENDPOINT, DEFAULT_TIMEOUT, HubSettings};

/// The proxies of `HTTP_PROXY`, `HTTPS_PROXY` and `ALL_PROXY`.
#[derive(Clone, Default)]
pub struct Proxies {
    /// For `http://` addresses: `[scheme://][user:password@]host[:port]`.
    pub http: Option<String>,
    pub https: Option<String>,
    /// Tells the addresses that are reached directly, such as those of `NO_PROXY`.
    pub bypass: Option<fn(&Uri) -> bool>,
}

impl Proxies {
    pub(super) fn for_uri(&self, address: &Uri) -> Result<Option<Proxy>, Error> {
        if self.bypass.is_some_and(|bypasses| bypasses(address)) {
            return Ok(None);
        }

        let proxy = match address.scheme_str() {
            Some("http") => &self.http,
            _ => &self.https,
        };
        proxy.as_deref().map(Proxy::new).transpose()
    }
}

impl HubSettings {
    /// The configuration that the hub's own Python library would use, from the
    /// variables that it reads: `HF_HUB_CACHE`, `HUGGINGFACE_HUB_CACHE`, `HF_HOME`,
    /// `XDG_CACHE_HOME`, `HOME`, `HF_ENDPOINT`, `HF_TOKEN`,
    /// `HUGGING_FACE_HUB_TOKEN`, `HF_TOKEN_PATH`, `HF_HUB_OFFLINE`,
    /// `TRANSFORMERS_OFFLINE`, and those of [`Proxies`]. The caller sets [`Proxies::bypass`].
    pub fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Self {
        // The value of the first of these variables that is not blank.
        let first = |names: &[&str]| {
            names
                .iter()
                .filter_map(|name| variable(name))
                .map(|value| value.trim().to_owned())
                .find(|value| !value.is_empty())
        };
        let first_path = |names: &[&str]| first(names).map(PathBuf::from);

        let home = first_path(&["HF_HOME"]).unwrap_or_else(|| {
            let cache = first_path(&["XDG_CACHE_HOME"]);
            let user = first_path(&["HOME"]).unwrap_or_default();
            cache
                .unwrap_or_else(|| user.join(".cache"))
                .join("huggingface")
        });

        let proxy = |names: [&str; 2]| first(&names).or_else(|| first(&["all_proxy", "ALL_PROXY"]));
        let proxies = Proxies {
            http: proxy(["http_proxy", "HTTP_PROXY"]),
            https: proxy(["https_proxy", "HTTPS_PROXY"]),
            bypass: None,
        };

        Self {
            cache: first_path(&["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"])
                .unwrap_or_else(|| home.join("hub")),
            endpoint: first(&["HF_ENDPOINT"]).unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned()),
            token: first(&["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"]),
            token_file: Some(first_path(&["HF_TOKEN_PATH"]).unwrap_or_else(|| home.join("token"))),
            proxies,
            offline: first(&["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"])
                .is_some_and(|value| is_on(&value)),
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

fn is_on(value: &str) -> bool {
    matches!(
        value.to_ascii_lowercase().as_str(),
        "1" | "on" | "yes" | "true"
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn from(variables: &[(&str, &str)]) -> HubSettings {
        HubSettings::from_variables(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn hub_environment_variables_are_read_like_huggingface_hub() {
        for (variable, cache) in [
            (("HOME", "/h"), "/h/.cache/huggingface/hub"),
            (("XDG_CACHE_HOME", "/x"), "/x/huggingface/hub"),
            (("HF_HOME", "/f"), "/f/hub"),
            (("HF_HUB_CACHE", "/c"), "/c"),
        ] {
            assert_eq!(from(&[("HOME", "/h"), variable]).cache, Path::new(cache));
        }

        let all = from(&[
            ("HF_ENDPOINT", "http://m"),
            ("HF_HUB_OFFLINE", "1"),
            ("HF_TOKEN", "secret"),
            ("HTTPS_PROXY", "http://outside:3128"),
            ("all_proxy", "http://user:pass@rest"),
        ]);

        assert_eq!((&*all.endpoint, all.offline), ("http://m", true));
        let Proxies { http, https, .. } = &all.proxies;
        assert_eq!(https.as_deref(), Some("http://outside:3128"));
        assert_eq!(http.as_deref(), Some("http://user:pass@rest"));

        let shown = format!("{all:?}");
        assert!(!shown.contains("secret") && !shown.contains("pass"));
    }
}
