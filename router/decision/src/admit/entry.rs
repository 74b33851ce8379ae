//! An entry of the admission queue: a waiting request's tenant, size and requirements, and why it waits.

use common_openai::BYTES_PER_TOKEN;
use pool_discovery::HOP_HEADER;
use pool_monitor::PoolSnapshot;
use router_cost::ConversationToAdmit;

use super::request_queue::FlowId;
use crate::hash::EnginesHash;
use crate::memory::tenants::{LimitAccount, TenantRequestTracker};
use crate::request::{ParsedRequest, Purpose, Requirements};
use crate::{ClientOrigin, RouteRequest};

/// Pictures and sound have far fewer tokens than their bytes suggest.
const MULTIMODAL_TOKENS_MAX: usize = 4_096;

pub(super) struct Entry {
    pub(super) flow: FlowId,
    pub(super) account: LimitAccount,
    pub(super) requirements: Requirements,
    /// The size of the body.
    pub(super) bytes: usize,
    /// An estimate, because the request may not be scored yet.
    prompt_tokens: u32,
    /// The request has waited before, and its tenant was charged then.
    pub(super) is_charged: bool,
    /// Set if the request needs room in the caches.
    pub(super) new_context: Option<ConversationToAdmit>,
    /// A peer that has capacity ends the new context's wait for room.
    pub(super) may_go_to_peer: bool,

    /// As of the last check: what the request waits for, and the hashes of the engines for whose capacity and
    /// caches it competes. Requests with different requirements may compete for the same engines.
    pub(super) awaited: WaitReason,
    pub(super) endpoints: EnginesHash,
    pub(super) caches: EnginesHash,
}

/// The first condition that a request does not meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitReason {
    /// Live contexts fill the caches.
    Room,
    /// Its tenant or its key has as many requests as it may.
    Limit,
    /// It has no engine, or all of them are saturated for its priority.
    Capacity,
    /// There is capacity, and the next pass decides whether a waiting request gets it.
    Competitors,
    Nothing,
}

impl Entry {
    pub(super) fn of(
        pool: Option<usize>,
        snapshot: &PoolSnapshot,
        route: &RouteRequest,
        parsed: &ParsedRequest<'_>,
    ) -> Self {
        // A body of an unknown path may be work for the model too.
        let mut requirements = Requirements::of(pool, route, parsed);
        requirements.purpose = Purpose::Inference;

        let mut prompt_tokens = parsed.bytes / BYTES_PER_TOKEN;
        if parsed.is_multimodal() || !parsed.is_scored() {
            prompt_tokens = prompt_tokens.min(MULTIMODAL_TOKENS_MAX);
        }

        Self {
            flow: FlowId {
                priority: parsed.model.priority,
                tenant: route.tenant(),
            },
            account: account_of(route, snapshot),
            requirements,
            bytes: route.body.as_ref().map_or(0, |body| body.len()),
            prompt_tokens: prompt_tokens as u32,
            is_charged: false,
            new_context: None,
            may_go_to_peer: false,
            awaited: WaitReason::Nothing,
            endpoints: EnginesHash::NONE,
            caches: EnginesHash::NONE,
        }
    }

    /// What the request is charged. Charging a reply only at its end would let a tenant with long replies fill
    /// the engines first.
    pub(super) fn expected_tokens(&self, tenants: &TenantRequestTracker) -> u32 {
        let reply_tokens = tenants.mean_reply_tokens(self.flow.tenant, self.endpoints);
        self.prompt_tokens.saturating_add(reply_tokens)
    }
}

/// A request counts in the cluster where it has entered. If a forwarded request waited for the permits of requests
/// that this cluster forwards in turn, two clusters could wait for each other.
fn account_of(route: &RouteRequest, snapshot: &PoolSnapshot) -> LimitAccount {
    let origin = route.client.as_ref().map(|client| client.origin);
    let account = match route.key_limit() {
        Some(limit) => LimitAccount::Key(limit),
        None if origin == Some(ClientOrigin::PeerWithLimit) => return LimitAccount::UNLIMITED,
        None => LimitAccount::Tenant(route.tenant()),
    };

    // A client with a key of its own is not believed. A caller without a key names its tenant itself anyway.
    let is_own_client = matches!(origin, Some(ClientOrigin::Direct | ClientOrigin::Scheduler));
    let is_forwarded = route.headers.get(HOP_HEADER).is_some() && !is_own_client;

    if is_forwarded && !snapshot.peers.is_empty() {
        account.for_forwarded_requests()
    } else {
        account
    }
}
