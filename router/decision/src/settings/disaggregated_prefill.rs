//! The endpoints of disaggregated prefill: `epp.prefill_endpoints` and `epp.decode_endpoints`.

use std::num::NonZeroU16;

use common_server::config::ValidationErrors;
use pool_discovery::{EndpointError, UnresolvedEndpoint};

use super::PickerSettings;

impl PickerSettings {
    /// The decode and prefill endpoints, with their roles.
    pub fn disaggregated_endpoints(&self) -> Result<Vec<UnresolvedEndpoint>, EndpointError> {
        let decode: Vec<UnresolvedEndpoint> = words(&self.decode_endpoints)
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        let mut all: Vec<_> = decode
            .iter()
            .map(|endpoint| endpoint.clone().with_role("decode", None))
            .collect();

        let mut words = words(&self.prefill_endpoints).peekable();
        while let Some(address) = words.next() {
            let endpoint: UnresolvedEndpoint = address.parse()?;
            let bootstrap_port = words
                .next_if(|next| is_bootstrap_port(address, next))
                .and_then(port);

            let also_decodes = decode.iter().any(|other| other.url() == endpoint.url());
            let role = if also_decodes {
                "prefill-decode"
            } else {
                "prefill"
            };
            all.retain(|other| other.url() != endpoint.url());
            all.push(endpoint.with_role(role, bootstrap_port));
        }
        Ok(all)
    }

    pub(super) fn check_disaggregated_prefill(&self, errors: &mut ValidationErrors) {
        if let Err(error) = self.disaggregated_endpoints() {
            let want = "addresses here and in epp.decode_endpoints";
            errors.push("prefill_endpoints", error, want);
        }
    }
}

fn words(texts: &[String]) -> impl Iterator<Item = &str> {
    texts
        .iter()
        .flat_map(|text| text.split([',', ' ', '\t', '\n']))
        .filter(|word| !word.is_empty())
}

/// Whether the word after an address is that engine's bootstrap port, or `none` in its place. A port
/// alone is an address on this machine, so `8000 8001` are two endpoints.
fn is_bootstrap_port(address: &str, next: &str) -> bool {
    (port(next).is_some() && port(address).is_none()) || next.eq_ignore_ascii_case("none")
}

fn port(word: &str) -> Option<u16> {
    word.parse().ok().map(NonZeroU16::get)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefill_endpoint_setting_takes_a_bootstrap_port_after_the_address() {
        let settings = |prefill: &[&str]| PickerSettings {
            prefill_endpoints: prefill.iter().map(|text| (*text).to_owned()).collect(),
            decode_endpoints: vec!["d:1,b:1".to_owned()],
            ..PickerSettings::default()
        };

        let read = settings(&["http://a:1", "9001", "b:1 none", "c:1 9002", "8000 8001"]);

        let expected = [
            ("d:1", "decode", None),
            ("http://a:1", "prefill", Some(9001)),
            ("b:1", "prefill-decode", None),
            ("c:1", "prefill", Some(9002)),
            ("8000", "prefill", None),
            ("8001", "prefill", None),
        ];
        let expected = expected.map(|(address, role, port)| {
            address
                .parse::<UnresolvedEndpoint>()
                .unwrap()
                .with_role(role, port)
        });
        assert_eq!(read.disaggregated_endpoints().unwrap(), expected);

        assert!(settings(&["a:1 99999"]).disaggregated_endpoints().is_err());
    }
}
