//! Counts each tenant's requests from their admission to the end of their answers, at this picker and at
//! the others, and learns how long its replies are.

use std::num::NonZeroU32;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;
use proto_api::v1::TenantNews;
use quick_cache::unsync::Cache;
use tokio::sync::Notify;

use crate::hash::{EnginesHash, TenantHash};
use crate::updates::{UpdateNotifier, UpdateOrigin};
use crate::{ApiKeyRequestLimit, FlowControlSettings, stable_hash};

/// Clients choose the tenants' names, so the number of means needs a limit.
const MEANS_MAX: usize = 16_384;

/// The window of a tenant's mean, in requests.
const MEAN_REQUESTS: u32 = 8;

/// For a tenant without a mean.
const GUESSED_REPLY_TOKENS: u32 = 256;

pub(crate) struct TenantRequestTracker {
    counts: Mutex<TenantCounts>,
    /// By tenant and engines: the mean tokens of recent replies, and the number of those.
    means: Mutex<Cache<(TenantHash, EnginesHash), (f64, u32)>>,
    notifier: Arc<UpdateNotifier>,
    /// Notified when a request stops counting.
    ends: Arc<Notify>,
}

/// The limit against which a request counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum LimitAccount {
    Tenant(TenantHash),
    Key(ApiKeyRequestLimit),
}

/// The tenants' limits, and the requests by the hash of a tenant or a key. One without requests has no entry.
#[derive(Default)]
struct TenantCounts {
    picker_limit: Option<NonZeroU32>,
    cluster_limit: Option<NonZeroU32>,
    own: HashMap<u64, u32>,
    /// Tenants whose own count the other pickers have yet to learn.
    changed: HashSet<u64>,
    by_picker: HashMap<u64, HashMap<u64, u32>>,
}

/// How many more requests of a tenant may be admitted, by each of the limits.
#[derive(Clone, Copy)]
pub(crate) struct TenantAllowance {
    pub(crate) at_picker: u32,
    pub(crate) in_cluster: u32,
}

/// Counts a request for its tenant until it is dropped.
pub(crate) struct TenantPermit {
    tenants: Arc<TenantRequestTracker>,
    tenant: TenantHash,
    account: LimitAccount,
    /// The engines for which the request was admitted.
    endpoints: EnginesHash,
}

impl TenantRequestTracker {
    pub(crate) fn new(
        settings: &FlowControlSettings,
        notifier: Arc<UpdateNotifier>,
        ends: Arc<Notify>,
    ) -> Arc<Self> {
        let tenants = Self {
            counts: Mutex::default(),
            means: Mutex::new(Cache::new(MEANS_MAX)),
            notifier,
            ends,
        };
        tenants.set_limits(settings);
        Arc::new(tenants)
    }

    /// Requests in flight go on, and count against the new limits.
    pub(crate) fn set_limits(&self, settings: &FlowControlSettings) {
        let mut counts = self.counts.lock();
        counts.picker_limit = settings.tenant_requests;
        counts.cluster_limit = settings.cluster_tenant_requests;
    }

    pub(crate) fn allowance(&self, account: LimitAccount) -> TenantAllowance {
        let counts = self.counts.lock();
        let (tenant, picker_limit, cluster_limit) = match account {
            LimitAccount::Tenant(tenant) => (tenant.0, counts.picker_limit, counts.cluster_limit),
            LimitAccount::Key(limit) => (limit.key, None, Some(limit.requests)),
        };
        let own = counts.own.get(&tenant).copied().unwrap_or(0);

        let mut allowance = TenantAllowance {
            at_picker: u32::MAX,
            in_cluster: u32::MAX,
        };
        if let Some(limit) = picker_limit {
            allowance.at_picker = limit.get().saturating_sub(own);
        }
        if let Some(limit) = cluster_limit {
            let others = counts
                .by_picker
                .values()
                .filter_map(|part| part.get(&tenant));
            let all = others.fold(own, |sum, count| sum.saturating_add(*count));
            allowance.in_cluster = limit.get().saturating_sub(all);
        }
        allowance
    }

    /// The caller has checked the [`allowance`](Self::allowance), under the lock of the queue.
    pub(crate) fn admit(
        self: &Arc<Self>,
        tenant: TenantHash,
        account: LimitAccount,
        endpoints: EnginesHash,
    ) -> TenantPermit {
        self.change(account, |count| count + 1);
        TenantPermit {
            tenants: Arc::clone(self),
            tenant,
            account,
            endpoints,
        }
    }

    /// At least 1.
    pub(crate) fn mean_reply_tokens(&self, tenant: TenantHash, endpoints: EnginesHash) -> u32 {
        match self.means.lock().get(&(tenant, endpoints)) {
            Some((mean, _)) => (*mean as u32).max(1),
            None => GUESSED_REPLY_TOKENS,
        }
    }

    pub(crate) fn take_changes(&self) -> Vec<TenantNews> {
        let counts = &mut *self.counts.lock();
        let update_of = |tenant| TenantNews {
            tenant,
            requests: counts.own.get(&tenant).copied().unwrap_or(0),
        };
        counts.changed.drain().map(update_of).collect()
    }

    pub(crate) fn whole(&self) -> Vec<TenantNews> {
        let counts = self.counts.lock();
        let update_of = |(&tenant, &requests)| TenantNews { tenant, requests };
        counts.own.iter().map(update_of).collect()
    }

    pub(crate) fn read(&self, updates: &[TenantNews], origin: UpdateOrigin) {
        let mut counts = self.counts.lock();
        let part = counts.by_picker.entry(origin.picker).or_default();
        if origin.is_whole {
            part.clear();
        }

        for &TenantNews { tenant, requests } in updates {
            set_count(part, tenant, requests);
        }
    }

    pub(crate) fn end_part(&self, picker: u64) {
        self.counts.lock().by_picker.remove(&picker);
    }

    fn change(&self, account: LimitAccount, new_count: impl FnOnce(u32) -> u32) {
        let mut counts = self.counts.lock();
        let (tenant, is_limited_in_cluster) = match account {
            LimitAccount::Tenant(tenant) => (tenant.0, counts.cluster_limit.is_some()),
            LimitAccount::Key(limit) => (limit.key, true),
        };

        let count = counts.own.get(&tenant).copied().unwrap_or(0);
        set_count(&mut counts.own, tenant, new_count(count));
        counts.changed.insert(tenant);
        drop(counts);

        // Another picker may be about to admit the tenant's next request, or be waiting to.
        if is_limited_in_cluster {
            self.notifier.notify();
        }
    }
}

impl TenantAllowance {
    pub(crate) fn requests(self) -> u32 {
        self.at_picker.min(self.in_cluster)
    }
}

impl LimitAccount {
    pub(crate) const UNLIMITED: Self = Self::Key(ApiKeyRequestLimit {
        key: 0,
        requests: NonZeroU32::MAX,
    });

    /// A second account with the same limit.
    pub(crate) fn for_forwarded_requests(self) -> Self {
        match self {
            Self::Tenant(tenant) => Self::Tenant(TenantHash(stable_hash(&tenant))),
            Self::Key(limit) => Self::Key(ApiKeyRequestLimit {
                key: stable_hash(&limit.key),
                ..limit
            }),
        }
    }
}

impl TenantPermit {
    pub(crate) fn is_limited(&self) -> bool {
        let TenantCounts {
            picker_limit,
            cluster_limit,
            ..
        } = *self.tenants.counts.lock();
        matches!(self.account, LimitAccount::Key(_)) || picker_limit.or(cluster_limit).is_some()
    }

    pub(crate) fn note_reply(&self, tokens: u64) {
        let key = (self.tenant, self.endpoints);
        let mut means = self.tenants.means.lock();
        let (mean, replies) = means.peek(&key).copied().unwrap_or_default();

        let replies = MEAN_REQUESTS.min(replies + 1);
        let mean = mean + (tokens as f64 - mean) / f64::from(replies);
        means.insert(key, (mean, replies));
    }
}

impl Drop for TenantPermit {
    fn drop(&mut self) {
        self.tenants.change(self.account, |count| count - 1);
        self.tenants.ends.notify_one();
    }
}

fn set_count(counts: &mut HashMap<u64, u32>, tenant: u64, count: u32) {
    if count == 0 {
        counts.remove(&tenant);
    } else {
        counts.insert(tenant, count);
    }
}
