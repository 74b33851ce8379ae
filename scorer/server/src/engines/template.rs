//! What probes have shown of an engine's tokenizer and chat template.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use proto_model::TokenId;

use super::probes::Probe;

/// The APIs that are checked, as inputs name them. All but the last are rendered as chats.
pub(crate) const APIS: [&str; 4] = ["chat", "responses", "messages", "completion"];

/// Equal for engines that answer all probes alike. The default is the scorer's own template.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ChatTemplateFingerprint {
    /// A hash of the answers that the scorer cannot reproduce.
    fingerprint: u64,
    /// Whether the scorer has made other tokens of a probe, in the order of [`APIS`].
    differs: [bool; APIS.len()],
}

impl ChatTemplateFingerprint {
    /// `ours` is `None` if the scorer cannot tokenise the probe.
    pub(crate) fn add(&mut self, probe: &Probe, ours: Option<&[TokenId]>, theirs: &[TokenId]) {
        if ours == Some(theirs) {
            return;
        }

        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        self.fingerprint = hasher.hash_one((self.fingerprint, probe.name, theirs));

        for (api, differs) in APIS.iter().zip(&mut self.differs) {
            *differs |= ours.is_some() && *api == probe.api;
        }
    }

    pub(crate) fn differs(self) -> bool {
        self.differs.contains(&true)
    }

    /// Whether the scorer's tokens are wrong for this kind of input.
    pub(crate) fn differs_for(self, api: &str) -> bool {
        match api {
            // These pass through the chat template too.
            "responses" | "messages" => self.probe_differs("chat") || self.probe_differs(api),
            "text" => self.probe_differs("completion"),
            _ => self.probe_differs(api),
        }
    }

    /// Whether the engine makes another chat of this API's requests than the scorer does.
    pub(crate) fn has_other_conversion(self, api: &str) -> bool {
        self.probe_differs(api) && !self.probe_differs("chat")
    }

    fn probe_differs(self, api: &str) -> bool {
        APIS.iter()
            .zip(self.differs)
            .any(|(own, differs)| differs && *own == api)
    }
}
