//! Which decisions an operator asks for.

use proto_api::v1::Decision;

/// A request id, a key's name, a tenant and a conversation's label.
pub(super) type Names<'a> = [Option<&'a str>; 4];

/// A decision must match every field that is set.
#[derive(Debug, Default)]
pub struct DecisionFilter<'a> {
    pub request_id: Option<&'a str>,
    pub key: Option<&'a str>,
    pub tenant: Option<&'a str>,
    /// As [`Decision::conversation`] has it.
    pub conversation: Option<&'a str>,
}

impl<'a> DecisionFilter<'a> {
    pub fn of_request(request_id: &'a str) -> Self {
        Self {
            request_id: Some(request_id),
            ..Self::default()
        }
    }

    pub(super) fn names(&self) -> Names<'a> {
        [self.request_id, self.key, self.tenant, self.conversation]
    }
}

pub(super) fn names_of(decision: &Decision) -> Names<'_> {
    [
        Some(&decision.request_id),
        decision.key.as_deref(),
        decision.tenant.as_deref(),
        decision.conversation.as_deref(),
    ]
}

/// Whether `found` has every value that `wanted` sets. The values are names, or their hashes.
pub(super) fn has_all<T: PartialEq>(found: &[Option<T>], wanted: &[Option<T>]) -> bool {
    let mut pairs = found.iter().zip(wanted);
    pairs.all(|(found, wanted)| wanted.is_none() || found == wanted)
}
