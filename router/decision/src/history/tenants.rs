//! Counts each tenant's requests from their admission to the end of their answers, at this picker and at
//! the others.

use std::num::NonZeroU32;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;
use proto_api::v1::TenantNews;

use crate::FlowControlSettings;
use crate::live::{NewsBell, Origin};

pub(crate) struct Tenants {
    picker_limit: Option<NonZeroU32>,
    cluster_limit: Option<NonZeroU32>,
    counts: Mutex<Counts>,
    bell: Arc<NewsBell>,
}

/// A tenant without requests has no entry.
#[derive(Default)]
struct Counts {
    own: HashMap<u64, u32>,
    /// Tenants whose own count the other pickers have yet to learn.
    changed: HashSet<u64>,
    by_picker: HashMap<u64, HashMap<u64, u32>>,
}

/// How many more requests of a tenant may be admitted, by each of the limits.
#[derive(Clone, Copy)]
pub(crate) struct Allowance {
    pub(crate) at_picker: u32,
    pub(crate) in_cluster: u32,
}

/// Counts a request for its tenant until it is dropped.
pub(crate) struct TenantPermit {
    tenants: Arc<Tenants>,
    tenant: u64,
}

impl Tenants {
    pub(crate) fn new(settings: &FlowControlSettings, bell: Arc<NewsBell>) -> Arc<Self> {
        Arc::new(Self {
            picker_limit: settings.tenant_requests,
            cluster_limit: settings.cluster_tenant_requests,
            counts: Mutex::default(),
            bell,
        })
    }

    pub(crate) fn allowance(&self, tenant: u64) -> Allowance {
        let counts = self.counts.lock();
        let own = counts.own.get(&tenant).copied().unwrap_or(0);

        let mut allowance = Allowance {
            at_picker: u32::MAX,
            in_cluster: u32::MAX,
        };
        if let Some(limit) = self.picker_limit {
            allowance.at_picker = limit.get().saturating_sub(own);
        }
        if let Some(limit) = self.cluster_limit {
            let others = counts
                .by_picker
                .values()
                .filter_map(|part| part.get(&tenant));
            let all = others.fold(own, |sum, count| sum.saturating_add(*count));
            allowance.in_cluster = limit.get().saturating_sub(all);
        }
        allowance
    }

    /// The caller has checked the [`allowance`](Self::allowance), under the lock of flow control.
    pub(crate) fn admit(self: &Arc<Self>, tenant: u64) -> TenantPermit {
        self.change(tenant, |count| count + 1);
        TenantPermit {
            tenants: Arc::clone(self),
            tenant,
        }
    }

    pub(crate) fn take_changes(&self) -> Vec<TenantNews> {
        let counts = &mut *self.counts.lock();
        let news_of = |tenant| TenantNews {
            tenant,
            requests: counts.own.get(&tenant).copied().unwrap_or(0),
        };
        counts.changed.drain().map(news_of).collect()
    }

    pub(crate) fn whole(&self) -> Vec<TenantNews> {
        let counts = self.counts.lock();
        let news_of = |(&tenant, &requests)| TenantNews { tenant, requests };
        counts.own.iter().map(news_of).collect()
    }

    pub(crate) fn read(&self, news: &[TenantNews], origin: Origin) {
        let mut counts = self.counts.lock();
        let part = counts.by_picker.entry(origin.picker).or_default();
        if origin.is_whole {
            part.clear();
        }

        for &TenantNews { tenant, requests } in news {
            set_count(part, tenant, requests);
        }
    }

    pub(crate) fn end_part(&self, picker: u64) {
        self.counts.lock().by_picker.remove(&picker);
    }

    fn change(&self, tenant: u64, new_count: impl FnOnce(u32) -> u32) {
        let mut counts = self.counts.lock();
        let count = counts.own.get(&tenant).copied().unwrap_or(0);
        set_count(&mut counts.own, tenant, new_count(count));
        counts.changed.insert(tenant);
        drop(counts);

        // Another picker may be about to admit the tenant's next request, or be waiting to.
        if self.cluster_limit.is_some() {
            self.bell.ring();
        }
    }
}

impl Allowance {
    pub(crate) fn requests(self) -> u32 {
        self.at_picker.min(self.in_cluster)
    }
}

impl Drop for TenantPermit {
    fn drop(&mut self) {
        self.tenants.change(self.tenant, |count| count - 1);
    }
}

fn set_count(counts: &mut HashMap<u64, u32>, tenant: u64, count: u32) {
    if count == 0 {
        counts.remove(&tenant);
    } else {
        counts.insert(tenant, count);
    }
}
