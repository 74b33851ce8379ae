//! The endpoints of `epp.prefill_endpoints` and `epp.decode_endpoints`.

use std::num::NonZeroU16;

use common_server::config::Mistakes;
use router_discovery::{EndpointError, NamedEndpoint};

use super::PickerSettings;

impl PickerSettings {
    /// The decode and prefill endpoints, with their roles.
    pub fn endpoints_apart(&self) -> Result<Vec<NamedEndpoint>, EndpointError> {
        let decode = words(&self.decode_endpoints).map(str::parse::<NamedEndpoint>);
        let decode = decode.collect::<Result<Vec<_>, _>>()?;
        let mut all = Vec::from_iter(decode.iter().map(|it| it.clone().with_role("decode", None)));
        let mut words = words(&self.prefill_endpoints).peekable();
        let port = |word: &str| word.parse::<NonZeroU16>().ok();
        while let Some(word) = words.next() {
            // A port alone is an address on this machine, so `8000 8001` are two endpoints.
            let is_port = |next: &&str| {
                (port(next).is_some() && port(word).is_none()) || next.eq_ignore_ascii_case("none")
            };
            let bootstrap_port = words.next_if(is_port).and_then(port);
            let endpoint: NamedEndpoint = word.parse()?;
            let answers = decode.iter().any(|it| it.url() == endpoint.url());
            let role = if answers { "prefill-decode" } else { "prefill" };
            all.retain(|it| it.url() != endpoint.url());
            all.push(endpoint.with_role(role, bootstrap_port.map(u16::from)));
        }
        Ok(all)
    }

    pub(super) fn check_apart(&self, mistakes: &mut Mistakes) {
        if let Err(error) = self.endpoints_apart() {
            let want = "addresses here and in epp.decode_endpoints";
            mistakes.push("prefill_endpoints", error, want);
        }
    }
}

fn words(texts: &[String]) -> impl Iterator<Item = &str> {
    let words = texts.iter().flat_map(|it| it.split([',', ' ', '\t', '\n']));
    words.filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bootstrap_port_follows_its_address() {
        let settings = |prefill: &[&str]| PickerSettings {
            prefill_endpoints: prefill.iter().map(|it| (*it).to_owned()).collect(),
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
        let expected = expected
            .map(|(at, role, port)| at.parse::<NamedEndpoint>().unwrap().with_role(role, port));
        assert_eq!(read.endpoints_apart().unwrap(), expected);
        assert!(settings(&["a:1 99999"]).endpoints_apart().is_err());
    }
}
