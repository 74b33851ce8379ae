//! The filter with which an operator searches the log of routing decisions.

use proto_api::v1::Decision;

/// A decision must match every field that is set.
#[derive(Debug, Default)]
pub struct DecisionFilter<'a> {
    pub request_id: Option<&'a str>,
    pub key: Option<&'a str>,
    pub tenant: Option<&'a str>,
    /// As [`Decision::conversation`] has it.
    pub conversation: Option<&'a str>,
    /// The address of the engine that was chosen, that served the request, or that was its prefill engine.
    pub engine: Option<&'a str>,
}

impl<'a> DecisionFilter<'a> {
    pub fn of_request(request_id: &'a str) -> Self {
        Self {
            request_id: Some(request_id),
            ..Self::default()
        }
    }

    pub(super) fn names(&self) -> DecisionSearchKeys<&'a str> {
        DecisionSearchKeys {
            request: [self.request_id, self.key, self.tenant, self.conversation],
            engines: [self.engine, None, None],
        }
    }
}

/// The names by which a decision is found, or their hashes.
#[derive(Debug, Clone, Copy)]
pub(super) struct DecisionSearchKeys<T> {
    /// The request's id, the API key's name, the tenant and the conversation's label.
    request: [Option<T>; 4],
    /// In no particular order.
    engines: [Option<T>; 3],
}

impl<'a> DecisionSearchKeys<&'a str> {
    pub(super) fn of(decision: &'a Decision) -> Self {
        Self {
            request: [
                Some(&decision.request_id),
                decision.key.as_deref(),
                decision.tenant.as_deref(),
                decision.conversation.as_deref(),
            ],
            engines: [
                decision.endpoints.first().map(|chosen| &*chosen.address),
                decision.result.as_ref().map(|result| &*result.served_by),
                decision.prefill.as_deref(),
            ],
        }
    }
}

impl<T: PartialEq> DecisionSearchKeys<T> {
    pub(super) fn map<U>(self, convert: impl Fn(T) -> U) -> DecisionSearchKeys<U> {
        DecisionSearchKeys {
            request: self.request.map(|name| name.map(&convert)),
            engines: self.engines.map(|name| name.map(&convert)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.request
            .iter()
            .chain(&self.engines)
            .all(Option::is_none)
    }

    /// Whether these names include every name that `wanted` sets.
    pub(super) fn include(&self, wanted: &Self) -> bool {
        let mut pairs = self.request.iter().zip(&wanted.request);
        let mut engines = wanted.engines.iter();

        pairs.all(|(found, wanted)| wanted.is_none() || found == wanted)
            && engines.all(|wanted| wanted.is_none() || self.engines.contains(wanted))
    }
}
