//! Sends this process's status to the scorers.

use std::sync::Arc;

use common_live::LiveViewMember;
use common_server::drain::RoleTasks;
use futures::future::join;
use pool_monitor::Engines;
use tokio::time::{MissedTickBehavior, interval};

use crate::cluster::{
    PickerStatusSources, STATUS_INTERVAL, StatusRateLimiter, publish_counters, publish_engines,
    publish_ingestor_counters,
};
use crate::overview::Overview;

/// Keeps the scorers informed of this process and its engines until `tasks` stop, and then leaves the
/// live view. Does nothing in a process that is no member of it.
pub fn publish_status(overview: Arc<Overview>, tasks: &mut RoleTasks) {
    let Some(member) = overview.parts.member.clone() else {
        return;
    };

    if let Some(pool) = &overview.parts.pool {
        let stop = tasks.stop();
        let publishing = publish_engines(pool.admin.engines.descriptions(), Arc::clone(&member));
        tasks.spawn("descriptions of engines", async move {
            stop.run_until_cancelled(publishing).await;
        });
    }

    let stop = tasks.stop();
    tasks.spawn("status", async move {
        let of_counters = async {
            if let Some(pool) = &overview.parts.pool {
                publish_counters(pool, &member).await;
            }
        };
        let publishing = Box::pin(join(publish(&overview, &member), of_counters));
        stop.run_until_cancelled(publishing).await;
        member.leave().await;
    });
}

/// Keeps the scorers informed of a pool that has no picker in this process. Returns at once in a
/// process that is no member of the live view.
pub async fn publish_pool(overview: &Overview, engines: &Engines, cluster: &str) {
    if let Some(member) = &overview.parts.member {
        let of_engines = publish_engines(engines.descriptions(), Arc::clone(member));
        join(
            of_engines,
            publish_ingestor_counters(engines, cluster, member),
        )
        .await;
    }
}

/// Never returns.
async fn publish(overview: &Overview, member: &LiveViewMember) {
    let mut tick = interval(STATUS_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut rate_limiter = StatusRateLimiter::default();
    let mut pools = None;
    for second in 0..usize::MAX {
        tick.tick().await;
        if rate_limiter.are_pools_due(second) {
            pools = overview.parts.pool.as_ref().map(PickerStatusSources::list);
        }

        let status = overview.own_status_with(pools.as_ref()).await;
        member.set_status(rate_limiter.next(status, second));
    }
}
