//! Turns, priorities and limits are the cluster's, although each picker has its own queue.

use std::num::NonZeroU32;
use std::sync::Mutex;

use common_live::LiveViewHub;
use common_openai::Usage;
use router_decision::{End, RequestEvent};

use super::*;
use crate::eventually;
use crate::live_view::{hear_each_other, joined};

const STEP: Duration = Duration::from_millis(200);

/// Pickers of one engine.
struct Cluster {
    pickers: Vec<Picker>,
    /// The tenants of the requests, in the order of their admission.
    admitted: Mutex<Vec<&'static str>>,
    at_engine: AtomicUsize,
    most_at_engine: AtomicUsize,
}

impl Cluster {
    /// For each picker, the number of requests with which it takes the engine to be saturated.
    async fn new(capacities: &[u32], flow_control: &FlowControlSettings) -> Self {
        let hub = LiveViewHub::new(drop);
        let view = PoolView {
            objectives: [("urgent".to_owned(), 1)].into(),
            ..pool(Strategy::LoadOnly, &[A])
        };
        let picker = |capacity: &u32| {
            let mut settings = PickerSettings {
                flow_control: flow_control.clone(),
                ..PickerSettings::default()
            };
            settings.policy.saturated_waiting = capacity - 1;
            joined(&hub, view.clone(), settings)
        };

        let pickers: Vec<_> = capacities.iter().map(picker).collect();
        hear_each_other(&pickers).await;
        Self {
            pickers,
            admitted: Mutex::default(),
            at_engine: AtomicUsize::new(0),
            most_at_engine: AtomicUsize::new(0),
        }
    }

    /// Every picker gets a sample with this many waiting requests.
    fn sampled(&self, waiting: u32) {
        for picker in &self.pickers {
            picker.sampled(&EngineMetricsSample::of(Load {
                waiting,
                ..Load::default()
            }));
        }
    }

    /// The request arrives after `steps`, and keeps the engine for one step.
    async fn serve(&self, steps: u32, picker: usize, tenant: &'static str) {
        sleep(steps * STEP).await;
        let request = match tenant {
            "urgent" => with_objective(tenant),
            _ => of(tenant),
        };
        let routed = self.pickers[picker].decider.decide(request).await.unwrap();
        self.admitted.lock().unwrap().push(tenant);

        let at_engine = self.at_engine.fetch_add(1, Ordering::Relaxed) + 1;
        self.most_at_engine.fetch_max(at_engine, Ordering::Relaxed);
        sleep(STEP).await;
        self.at_engine.fetch_sub(1, Ordering::Relaxed);
        drop(routed);
    }

    /// The requests arrive one after the other while the engine is saturated. Returns their order.
    async fn order_of(&self, requests: &[(usize, &'static str)]) -> Vec<&'static str> {
        self.sampled(9);
        let serving = (0..)
            .zip(requests)
            .map(|(steps, (picker, tenant))| self.serve(steps, *picker, tenant));
        let freeing = async {
            sleep((requests.len() as u32 + 1) * STEP).await;
            self.sampled(0);
        };

        join(join_all(serving), freeing).await;
        self.admitted.lock().unwrap().clone()
    }
}

#[tokio::test(start_paused = true)]
async fn fair_queuing_alternates_tenants_however_many_pickers_each_uses() {
    let cluster = Cluster::new(&[1; 3], &enabled()).await;
    let flood = [0, 1, 2, 0, 1, 2].map(|picker| (picker, "flood"));
    let quiet = [(0, "quiet"); 3];

    let order = cluster.order_of(&[&flood[..], &quiet].concat()).await;
    assert_eq!(
        order[..6],
        ["flood", "quiet", "flood", "quiet", "flood", "quiet"]
    );
}

#[tokio::test(start_paused = true)]
async fn priorities_go_first_and_equal_tenants_take_turns() {
    let cluster = Cluster::new(&[1], &enabled()).await;
    let requests = ["a", "a", "a", "b", "urgent"].map(|tenant| (0, tenant));
    assert_eq!(
        cluster.order_of(&requests).await,
        ["urgent", "a", "b", "a", "a"]
    );
}

#[tokio::test(start_paused = true)]
async fn tenants_get_equal_tokens_at_one_picker_and_at_two() {
    for pickers in [1, 2] {
        let cluster = Cluster::new(&vec![1; pickers], &enabled()).await;
        cluster.sampled(0);
        sleep(STEP).await;
        let served = Mutex::new([0; 2]);

        let client = async |tenant: usize| {
            let tokens = [2_000, 200][tenant];
            while served.lock().unwrap().iter().sum::<u64>() < 60_000 {
                let decider = &cluster.pickers[tenant % pickers].decider;
                let mut routed = decider.decide(of(&tenant.to_string())).await.unwrap();
                sleep(STEP / 4).await;

                let usage = Usage {
                    completion_tokens: tokens,
                    ..Usage::default()
                };
                routed.observer.on(RequestEvent::Responded(200));
                routed.observer.finished(End::Complete, Some(usage));
                served.lock().unwrap()[tenant] += tokens;
            }
        };
        join_all([0, 0, 1, 1, 1].map(client)).await;

        let [long, short] = *served.lock().unwrap();
        assert!(long.abs_diff(short) < 12_000, "{long} and {short} tokens");
    }
}

#[tokio::test(start_paused = true)]
async fn tenants_share_a_burst_of_capacity_that_one_picker_sees_first() {
    const CAPACITY: usize = 20;
    let cluster = Cluster::new(&[CAPACITY as u32; 2], &enabled()).await;
    cluster.sampled(99);

    let requests = [(0, "early"), (1, "late")].repeat(CAPACITY);
    let serving = requests
        .into_iter()
        .map(|(picker, tenant)| cluster.serve(0, picker, tenant));
    let freeing = async {
        sleep(STEP).await;
        for picker in &cluster.pickers {
            picker.sampled(&EngineMetricsSample::of(Load::default()));
            sleep(STEP / 4).await;
        }
    };
    join(join_all(serving), freeing).await;

    let admitted = cluster.admitted.lock().unwrap();
    let burst = &admitted[..CAPACITY];
    let early = burst.iter().filter(|tenant| **tenant == "early").count();
    assert!(early.abs_diff(CAPACITY / 2) <= 1, "{burst:?}");
}

#[tokio::test(start_paused = true)]
async fn a_higher_priority_at_another_picker_goes_first() {
    let cluster = Cluster::new(&[1; 2], &enabled()).await;
    let requests = [(0, "usual"), (0, "usual"), (1, "urgent"), (1, "urgent")];
    assert_eq!(
        cluster.order_of(&requests).await,
        ["urgent", "urgent", "usual", "usual"]
    );
}

#[tokio::test(start_paused = true)]
async fn stalled_picker_does_not_block_admission_at_another() {
    let cluster = Cluster::new(&[1, 6], &enabled()).await;
    cluster.sampled(5);

    // Only the second picker thinks that the engine has capacity, and for one request.
    let stuck = cluster.serve(0, 0, "first");
    let passing = async {
        cluster.serve(1, 1, "second").await;
        cluster.sampled(0);
    };

    join(stuck, passing).await;
    assert_eq!(*cluster.admitted.lock().unwrap(), ["second", "first"]);
}

/// The most requests of one tenant that four pickers have at an engine with capacity for all.
async fn most_at_engine(flow_control: &FlowControlSettings) -> usize {
    let cluster = Cluster::new(&[100; 4], flow_control).await;
    cluster.sampled(0);

    let arriving = (0..24).map(async |number: u32| {
        sleep(number * STEP / 10).await;
        cluster.serve(0, number as usize % 4, "tenant").await;
    });

    join_all(arriving).await;
    cluster.most_at_engine.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn the_clusters_limit_counts_over_all_pickers_and_the_pickers_limit_for_each() {
    let in_cluster = FlowControlSettings {
        cluster_tenant_requests: NonZeroU32::new(2),
        ..enabled()
    };
    assert_eq!(most_at_engine(&in_cluster).await, 2);

    let at_each = FlowControlSettings {
        tenant_requests: NonZeroU32::new(1),
        ..enabled()
    };
    assert_eq!(most_at_engine(&at_each).await, 4);
}

#[tokio::test(start_paused = true)]
async fn a_blocked_tenant_keeps_its_position_and_blocks_no_other() {
    let settings = FlowControlSettings {
        tenant_requests: NonZeroU32::new(1),
        ..enabled()
    };
    let cluster = Cluster::new(&[2], &settings).await;
    cluster.sampled(0);
    let running = cluster.pickers[0].decider.decide(of("a")).await.unwrap();

    let unblocking = async {
        eventually("an admission", || {
            !cluster.admitted.lock().unwrap().is_empty()
        })
        .await;
        drop(running);
    };
    let requests = ["a", "b", "c", "d", "e"].map(|tenant| (0, tenant));
    let (order, ()) = join(cluster.order_of(&requests), unblocking).await;
    assert_eq!(order, ["b", "c", "a", "d", "e"]);
}

#[tokio::test(start_paused = true)]
async fn a_burst_at_two_pickers_exceeds_a_shared_limit_only_at_first() {
    let settings = FlowControlSettings {
        cluster_tenant_requests: NonZeroU32::new(2),
        ..enabled()
    };
    let cluster = Cluster::new(&[100; 2], &settings).await;
    cluster.sampled(0);

    let burst = (0..16).map(|number| cluster.serve(1, number % 2, "tenant"));
    let after_first_wave = async {
        sleep(3 * STEP / 2).await;
        cluster.most_at_engine.store(0, Ordering::Relaxed);
    };
    join(join_all(burst), after_first_wave).await;
    assert_eq!(cluster.most_at_engine.load(Ordering::Relaxed), 2);
}
