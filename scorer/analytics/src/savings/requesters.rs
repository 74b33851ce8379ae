//! The keys, tenants and conversations whose requests computed the tokens of each cause.
//!
//! Clients choose tenants and conversations, so only the largest are kept. A name's tokens are
//! therefore a lower bound, and exact while there are few names.

use std::cmp::Reverse;
use std::sync::Arc;

use hashbrown::HashMap;
use proto_api::v1::{Causes, Decision};

use super::reasons::CacheMissCategory;

/// The most names of one cause and attribute while requests are added. Beyond that, the smaller half
/// is dropped.
const NAMES_MAX: usize = 256;

#[derive(Debug, Clone, Copy)]
pub(super) enum RequesterKind {
    Key,
    Tenant,
    Conversation,
}

const ATTRIBUTES: usize = 3;

type TokensByName = HashMap<Box<str>, u64>;

/// Has a table for each cause and attribute.
#[derive(Debug, Default)]
pub(super) struct TokensByRequester([TokensByName; CacheMissCategory::ALL.len() * ATTRIBUTES]);

/// One entry of [`TokensByRequester`], in the compact form in which the last hour is stored.
#[derive(Debug)]
pub(super) struct RequesterTokensEntry {
    table: usize,
    name: Box<str>,
    tokens: u64,
}

impl TokensByRequester {
    pub(super) fn add_request(&mut self, decision: &Decision, causes: &Causes) {
        let names = [
            (RequesterKind::Key, &decision.key),
            (RequesterKind::Tenant, &decision.tenant),
            (RequesterKind::Conversation, &decision.conversation),
        ];

        for cause in CacheMissCategory::ALL {
            let tokens = cause.tokens_in(causes);
            for (attribute, name) in names {
                if tokens > 0
                    && let Some(name) = name
                {
                    let table = &mut self.0[table_index(cause, attribute)];
                    add(table, name, tokens.into());
                    drop_smallest_if_full(table);
                }
            }
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            for (name, tokens) in other {
                add(own, name, *tokens);
            }
        }
    }

    pub(super) fn merge_stored(&mut self, stored: &[RequesterTokensEntry]) {
        for requester in stored {
            let table = &mut self.0[requester.table];
            add(table, &requester.name, requester.tokens);
        }
    }

    /// Keeps the `count` largest names of each cause and attribute.
    pub(super) fn into_stored(self, count: usize) -> Arc<[RequesterTokensEntry]> {
        let mut stored = Vec::new();
        for (table, tokens_by_name) in self.0.iter().enumerate() {
            for (name, tokens) in largest(tokens_by_name, count) {
                stored.push(RequesterTokensEntry {
                    table,
                    name: name.into(),
                    tokens,
                });
            }
        }
        stored.into()
    }

    /// At most `count` names with their tokens, the largest first.
    pub(super) fn largest(
        &self,
        cause: CacheMissCategory,
        attribute: RequesterKind,
        count: usize,
    ) -> Vec<(&str, u64)> {
        largest(&self.0[table_index(cause, attribute)], count)
    }
}

fn table_index(cause: CacheMissCategory, attribute: RequesterKind) -> usize {
    cause as usize * ATTRIBUTES + attribute as usize
}

fn add(table: &mut TokensByName, name: &str, tokens: u64) {
    match table.get_mut(name) {
        Some(sum) => *sum += tokens,
        None => {
            table.insert(name.into(), tokens);
        }
    }
}

fn drop_smallest_if_full(table: &mut TokensByName) {
    if table.len() > NAMES_MAX {
        let kept = largest(table, NAMES_MAX / 2).into_iter();
        *table = kept.map(|(name, tokens)| (name.into(), tokens)).collect();
    }
}

/// Equal sums are ordered by name, so that all scorers give the same answer.
fn largest(table: &TokensByName, count: usize) -> Vec<(&str, u64)> {
    let mut names: Vec<_> = table
        .iter()
        .map(|(name, tokens)| (&**name, *tokens))
        .collect();

    names.sort_unstable_by_key(|(name, tokens)| (Reverse(*tokens), *name));
    names.truncate(count);
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_name_flood_is_bounded_and_does_not_hide_a_large_tenant() {
        let mut requesters = TokensByRequester::default();
        let causes = Causes {
            new: 10,
            ..Causes::default()
        };
        for number in 0..10 * NAMES_MAX {
            for tenant in ["large".to_owned(), format!("invented-{number}")] {
                let decision = Decision {
                    tenant: Some(tenant),
                    ..Decision::default()
                };
                requesters.add_request(&decision, &causes);
            }
        }

        let tenants = requesters.largest(CacheMissCategory::New, RequesterKind::Tenant, usize::MAX);
        assert!(tenants.len() <= NAMES_MAX);
        assert_eq!(tenants[0], ("large", 100 * NAMES_MAX as u64));
        assert_eq!(requesters.into_stored(4).len(), 4);
    }
}
