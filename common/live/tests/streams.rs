//! Members and hubs over real sockets, with scorers that stop and processes that fall silent.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use common_features::testing::eventually;
use common_live::{
    LiveViewHub, LiveViewMember, PeerPickerEvent, PickerUpdateExchange, ScorerAddresses,
    ScorerLinkState, ScorerStream, StatusSections,
};
use common_server::tls::ClientTlsPaths;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use proto_api::v1;
use proto_api::v1::live_view_server::{LiveView, LiveViewServer};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

const GROUP: u64 = 7;

#[derive(Clone)]
struct Scorer {
    hub: Arc<LiveViewHub>,
    address: SocketAddr,
    stop: CancellationToken,
}

#[tonic::async_trait]
impl LiveView for Scorer {
    type JoinStream = ScorerStream;

    async fn join(
        &self,
        request: Request<Streaming<v1::ProcessMessage>>,
    ) -> Result<Response<ScorerStream>, Status> {
        Ok(Response::new(
            self.hub.join(request.into_inner(), &self.stop),
        ))
    }
}

fn serve(hub: Arc<LiveViewHub>) -> Scorer {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let scorer = Scorer {
        hub,
        address: incoming.local_addr().unwrap(),
        stop: CancellationToken::new(),
    };

    let server = Server::builder().add_service(LiveViewServer::new(scorer.clone()));
    let stopped = scorer.stop.clone().cancelled_owned();
    tokio::spawn(server.serve_with_incoming_shutdown(incoming, stopped));
    scorer
}

fn scorer() -> Scorer {
    serve(LiveViewHub::new(drop))
}

fn member(host: &str, scorers: &[&Scorer]) -> LiveViewMember {
    let names: Vec<_> = scorers
        .iter()
        .map(|scorer| scorer.address.to_string())
        .collect();
    let stop = CancellationToken::new();
    let addresses = ScorerAddresses::follow(&names, ClientTlsPaths::default(), None, stop);
    LiveViewMember::start(host.to_owned(), None, Some(addresses))
}

/// A picker whose part is a counter, which it raises all the time.
struct Counter {
    _member: LiveViewMember,
    /// The other picker's counter, while its part is known.
    other: Arc<Mutex<Option<u64>>>,
    /// How often its part has ended.
    ends: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<()>,
}

impl Counter {
    fn start(member: LiveViewMember, group: u64) -> Self {
        let exchange = member.exchange(group).unwrap();
        let other = Arc::default();
        let ends = Arc::default();
        Self {
            _member: member,
            task: tokio::spawn(Self::run(exchange, Arc::clone(&other), Arc::clone(&ends))),
            ends,
            other,
        }
    }

    async fn run(
        mut exchange: PickerUpdateExchange,
        other: Arc<Mutex<Option<u64>>>,
        ends: Arc<AtomicUsize>,
    ) {
        let number = |content: Bytes| u64::from_le_bytes(content[..].try_into().unwrap());
        let mut tick = tokio::time::interval(Duration::from_millis(2));
        let mut count = 0u64;

        loop {
            tokio::select! {
                received = exchange.receive() => for received in received {
                    let mut other = other.lock();
                    *other = match received {
                        PeerPickerEvent::Whole(update) => Some(number(update.content)),
                        PeerPickerEvent::Changes(update) => {
                            let next = number(update.content);
                            assert_eq!(*other, Some(next - 1), "changes have no gap");
                            Some(next)
                        }
                        PeerPickerEvent::Direct(_) => panic!("nothing is sent directly"),
                        PeerPickerEvent::Ended(_) => {
                            ends.fetch_add(1, Relaxed);
                            None
                        }
                    };
                },
                _ = tick.tick() => {
                    count += 1;
                    let content = Bytes::copy_from_slice(&count.to_le_bytes());
                    exchange.publish(Some(content.clone()), count.is_multiple_of(3), || content);
                }
            }
        }
    }

    async fn hears_the_other(&self) {
        eventually("part", || self.other.lock().is_some()).await;
        let before = self.other.lock().unwrap_or(0);
        eventually("changes", || *self.other.lock() > Some(before + 50)).await;
        assert!(!self.task.is_finished());
    }
}

#[tokio::test]
async fn picker_relay_works_until_last_scorer_stops() {
    let scorers = [scorer(), scorer(), scorer()];
    let all: Vec<_> = scorers.iter().collect();
    let first = Counter::start(member("first", &all), GROUP);
    let second = Counter::start(member("second", &all), GROUP);

    let has_both = |scorer: &Scorer| scorer.hub.traffic().pickers == 2;
    eventually("streams", || scorers.iter().all(has_both)).await;

    for scorer in &scorers {
        first.hears_the_other().await;
        second.hears_the_other().await;
        assert_eq!(first.ends.load(Relaxed), 0);
        scorer.stop.cancel();
    }
    eventually("end of the part", || first.other.lock().is_none()).await;
}

#[tokio::test]
async fn picker_relay_needs_one_shared_scorer_and_isolates_groups() {
    let [left, shared, right] = [scorer(), scorer(), scorer()];
    let first = Counter::start(member("first", &[&left, &shared]), GROUP);
    let second = Counter::start(member("second", &[&shared, &right]), GROUP);
    let stranger = Counter::start(member("stranger", &[&left, &shared, &right]), GROUP + 1);

    first.hears_the_other().await;
    second.hears_the_other().await;
    assert_eq!(*stranger.other.lock(), None);

    drop(second);
    eventually("end of the part", || first.other.lock().is_none()).await;
}

#[tokio::test]
async fn two_addresses_of_one_scorer_get_one_stream_and_one_report() {
    let reported = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&reported);
    let hub = LiveViewHub::new(move |decisions| sink.lock().extend(decisions));
    let ways = [serve(Arc::clone(&hub)), serve(hub)];

    let member = member("picker", &[&ways[0], &ways[1]]);
    let has = |wanted| member.links().iter().any(|(_, state)| *state == wanted);
    eventually("streams", || {
        has(ScorerLinkState::Joined) && has(ScorerLinkState::Duplicate)
    })
    .await;

    for id in ["counted", "last"] {
        let decision = v1::Decision {
            request_id: id.to_owned(),
            ..v1::Decision::default()
        };
        member.report(&[decision.encoded()], None);
    }

    // A stream keeps its order, so a copy of the first report would come before the last report.
    let copies_of = |id: &str| {
        let reported = reported.lock();
        reported
            .iter()
            .filter(|decision| decision.request_id == id)
            .count()
    };
    eventually("last report", || copies_of("last") > 0).await;
    assert_eq!(copies_of("counted"), 1);
}

#[tokio::test]
async fn hub_keeps_latest_status_and_records_orderly_departure() {
    let scorer = scorer();
    let member = member("ingestor-0", &[&scorer]);
    let process = || scorer.hub.processes().pop();
    let status = |count: &'static str| {
        let sections = [("list", "long"), ("count", count)];
        StatusSections::from(sections.map(|(name, content)| (name.to_owned(), content.into())))
    };

    for count in ["old", "new"] {
        member.set_status(status(count));
        eventually(count, || {
            process().is_some_and(|known| known.status == status(count))
        })
        .await;
    }
    assert_eq!(process().unwrap().host, "ingestor-0");
    eventually("the scorer's start", || {
        member.scorer_started_at_ms(&scorer.address.to_string()) > Some(0)
    })
    .await;

    member.leave().await;
    eventually("departure", || process().unwrap().departure.is_some()).await;
    assert!(process().unwrap().departure.unwrap().is_orderly);
}

#[tokio::test(start_paused = true)]
async fn hub_times_out_silent_process_but_not_idle_one() {
    let hub = LiveViewHub::new(drop);
    let idle = LiveViewMember::start("idle".to_owned(), Some(Arc::clone(&hub)), None);

    let greeting = v1::ProcessMessage {
        identity: Some(v1::ProcessIdentity::default()),
        ..v1::ProcessMessage::default()
    };
    let silent = stream::iter([Ok(greeting)]).chain(stream::pending());
    let _answers = hub.join(silent, &CancellationToken::new());

    sleep(Duration::from_secs(2)).await;
    let departure_of = |id| {
        let mut processes = hub.processes().into_iter();
        processes.find(|known| known.id == id).unwrap().departure
    };
    assert!(!departure_of(0).unwrap().is_orderly);
    assert!(departure_of(idle.id()).is_none());
}

#[tokio::test(start_paused = true)]
async fn hub_refuses_a_stream_that_sends_no_identity_or_does_not_read() {
    let hub = LiveViewHub::new(drop);
    let stop = CancellationToken::new();
    let join = |messages: Vec<v1::ProcessMessage>| {
        let messages = stream::iter(messages).map(Ok).chain(stream::pending());
        hub.join(messages, &stop)
    };
    let last_code = async |answers: ScorerStream| {
        sleep(Duration::from_millis(1)).await;
        let answers: Vec<_> = answers.collect().await;
        answers.last().unwrap().as_ref().unwrap_err().code()
    };

    let nameless = join(vec![v1::ProcessMessage::default()]);
    assert_eq!(last_code(nameless).await, tonic::Code::InvalidArgument);

    let envelope = v1::Envelope {
        to: vec![0],
        content: vec![0; 1 << 20].into(),
        ..v1::Envelope::default()
    };
    let flood = v1::ProcessMessage {
        identity: Some(v1::ProcessIdentity::default()),
        group: Some(GROUP),
        envelopes: vec![envelope; 100],
        ..v1::ProcessMessage::default()
    };
    assert_eq!(
        last_code(join(vec![flood])).await,
        tonic::Code::ResourceExhausted
    );
}

#[tokio::test]
async fn the_pickers_of_one_group_relay_through_all_scorers() {
    let scorers = [scorer(), scorer()];
    let all: Vec<_> = scorers.iter().collect();
    let relayed = || {
        scorers
            .each_ref()
            .map(|scorer| scorer.hub.traffic().bytes_sent)
    };
    let have_pickers = |count| {
        all.iter()
            .all(|scorer| scorer.hub.traffic().pickers == count)
    };

    // Ids are random, so every second pair of pickers uses both scorers.
    for _ in 0..40 {
        eventually("empty scorers", || have_pickers(0)).await;
        let pair = ["first", "second"].map(|host| Counter::start(member(host, &all), GROUP));
        eventually("streams", || have_pickers(2)).await;
        pair[0].hears_the_other().await;

        let before = relayed();
        pair[0].hears_the_other().await;
        if relayed()
            .iter()
            .zip(before)
            .all(|(after, before)| *after > before)
        {
            return;
        }
    }
    panic!("one scorer has relayed everything");
}

#[tokio::test]
async fn queued_envelope_does_not_retain_receive_buffer() {
    let buffer = Bytes::from(vec![0; 1 << 20]);
    let envelope = v1::Envelope {
        to: vec![0],
        content: buffer.slice(..10),
        ..v1::Envelope::default()
    };
    let message = v1::ProcessMessage {
        identity: Some(v1::ProcessIdentity::default()),
        group: Some(GROUP),
        envelopes: vec![envelope],
        ..v1::ProcessMessage::default()
    };

    let hub = LiveViewHub::new(drop);
    let messages = stream::iter([Ok(message)]).chain(stream::pending());
    let _unread = hub.join(messages, &CancellationToken::new());

    eventually("envelope", || hub.traffic().bytes_sent == 10).await;
    assert!(buffer.is_unique());
}
