//! Tracks the in-flight requests that `Pick` has placed. The caller gets a ticket for each request,
//! which stays open until the caller reports the request's end or the ticket expires.
//!
//! When a ticket expires, its prompt is assumed to be computed. A request that is still running
//! continues to show in the engine's metrics.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use common_openai::{ResponseFault, Usage};
use common_server::metrics::{Counter, Gauge, Registry};
use hashbrown::HashMap;
use pool_monitor::{Cause, Engine};
use proto_api::v1::pick_report::Event;
use proto_api::{Failure, FailureKind, v1};
use router_decision::{End, Prefill, RequestEvent, ResponseObserver};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

/// How often expired tickets are looked for. Nearly all tickets end long before their TTL, and with a
/// tick those never touch a timer.
const EXPIRY_TICK: Duration = Duration::from_millis(100);

/// Stands for a failure without a status.
const NO_ANSWER: u16 = 502;

/// An engine that a ticket's request may go to.
#[derive(Clone)]
pub(crate) struct TicketEndpoint {
    pub(crate) engine: Arc<Engine>,
    /// What the caller was told of the engine.
    pub(crate) picked: v1::PickedEndpoint,
}

/// A ticket is a number of 128 bits in hexadecimal. Its highest bits are the tag of its picker, and the
/// others are random, so that callers cannot end each other's tickets.
const RANDOM_BITS: u32 = 96;
const TICKET_BYTES: usize = 32;

pub(crate) struct TicketRegistry {
    own_tag: u32,
    open: Mutex<OpenTickets>,
    permits: Arc<Semaphore>,
    /// Permits that only trusted callers get.
    reserved: usize,
    count: Gauge,
    expired: Counter,
    pub(crate) registry: Arc<Registry>,
}

#[derive(Default)]
struct OpenTickets {
    by_number: HashMap<u128, (Instant, Ticket)>,
    by_expiry: BTreeSet<(Instant, u128)>,
}

pub(crate) struct Ticket {
    observer: Box<dyn ResponseObserver>,
    /// Never empty.
    pub(crate) endpoints: Vec<TicketEndpoint>,
    /// The prompt counts as load at this engine until it has been computed.
    prefill: Option<Prefill>,
    /// The position of the endpoint that has the request.
    serving: usize,
    has_responded: bool,
    placed_at: Instant,
    ttl: Duration,
    _permit: OwnedSemaphorePermit,
}

impl TicketRegistry {
    pub(crate) fn new(limit: usize, own_tag: u32) -> Self {
        let mut all = Registry::default();
        Self {
            own_tag,
            open: Mutex::default(),
            permits: Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS))),
            reserved: limit / 2,
            count: all.declare("kvatlas_pick_tickets", "Tickets that have not ended"),
            expired: all.declare(
                "kvatlas_pick_tickets_expired",
                "Tickets whose end was not reported in time",
            ),
            registry: Arc::new(all),
        }
    }

    pub(crate) fn permit(&self, is_trusted: bool) -> Result<OwnedSemaphorePermit, Failure> {
        let may_take = is_trusted || self.permits.available_permits() > self.reserved;
        if may_take && let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            return Ok(permit);
        }

        let message = "as many tickets are open as epp.serve.streams allows: report the ends \
                       of requests, or give a shorter ttl_ms";
        Err(Failure::new(FailureKind::Busy, message))
    }

    /// Returns the ticket's name.
    pub(crate) fn issue(&self, ticket: Ticket) -> String {
        let random = rand::random_range(0..1u128 << RANDOM_BITS);
        let number = u128::from(self.own_tag) << RANDOM_BITS | random;
        self.open().insert(number, ticket);
        self.count.inc();
        format!("{number:032x}")
    }

    /// The tag of the picker that has given the ticket, if that is another one.
    pub(crate) fn other_picker_of(&self, ticket: &str) -> Option<u32> {
        let tag = (number_of(ticket)? >> RANDOM_BITS) as u32;
        (tag != self.own_tag).then_some(tag)
    }

    /// Returns whether the ticket is open. The outcome counts for the engine's health if `is_trusted`.
    pub(crate) fn report(&self, report: &v1::PickReport, is_trusted: bool) -> bool {
        let Some(number) = number_of(&report.ticket) else {
            return false;
        };
        let mut open = self.open();
        let Some(mut ticket) = open.remove(number) else {
            return false;
        };

        ticket.move_to(&report.endpoint);
        if report.event() == Event::FirstToken {
            ticket.respond(200, is_trusted);
            ticket.progressed();
            // The TTL begins again.
            open.insert(number, ticket);
        } else {
            drop(open);
            self.count.dec();
            ticket.end(report, is_trusted);
        }
        true
    }

    pub(crate) async fn expire(&self) {
        loop {
            sleep(EXPIRY_TICK).await;
            while let Some(mut ticket) = self.take_expired() {
                self.count.dec();
                self.expired.inc();

                // Some callers never see an answer. Their engines hold the prompts all the same.
                ticket.progressed();
                ticket.observer.finished(End::Cancelled, None);
            }
        }
    }

    fn take_expired(&self) -> Option<Ticket> {
        let mut open = self.open();
        let &(expires_at, number) = open.by_expiry.first()?;
        if expires_at > Instant::now() {
            return None;
        }
        open.remove(number)
    }

    fn open(&self) -> MutexGuard<'_, OpenTickets> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn number_of(ticket: &str) -> Option<u128> {
    if ticket.len() > TICKET_BYTES {
        return None;
    }
    u128::from_str_radix(ticket, 16).ok()
}

impl OpenTickets {
    fn insert(&mut self, number: u128, ticket: Ticket) {
        let expiry = Instant::now() + ticket.ttl;
        self.by_expiry.insert((expiry, number));
        self.by_number.insert(number, (expiry, ticket));
    }

    fn remove(&mut self, number: u128) -> Option<Ticket> {
        let (expiry, ticket) = self.by_number.remove(&number)?;
        self.by_expiry.remove(&(expiry, number));
        Some(ticket)
    }
}

impl Ticket {
    pub(crate) fn new(
        mut observer: Box<dyn ResponseObserver>,
        endpoints: Vec<TicketEndpoint>,
        prefill: Option<Prefill>,
        ttl: Duration,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        observer.on(RequestEvent::Sending {
            engine: &endpoints[0].engine,
            names_rank: endpoints[0].picked.rank.is_some(),
        });
        observer.on(RequestEvent::RankOptional);

        let mut ticket = Self {
            observer,
            endpoints,
            prefill,
            serving: 0,
            has_responded: false,
            placed_at: Instant::now(),
            ttl,
            _permit: permit,
        };
        ticket.judge_engine(false);
        ticket
    }

    /// Sets whether the next outcome says something about the engine. An engine is never timed: the
    /// caller may send the request late, or not at all, which would look like a stalled engine.
    fn judge_engine(&mut self, is_judged: bool) {
        let engine = &self.endpoints[self.serving].engine;
        // Where the monitor reaches no engine, a success would make one seem the only one up.
        let is_reached = engine.answers() || engine.cause() == Some(Cause::NotAsked);
        if is_judged && is_reached {
            self.observer.on(RequestEvent::NewAttempt(None));
        } else {
            drop(self.observer.take_attempt());
        }
    }

    /// The caller says that it has sent the request to this endpoint, which may be a fallback.
    fn move_to(&mut self, name: &str) {
        if name.is_empty() {
            return;
        }

        let is_named = |TicketEndpoint { picked, .. }: &TicketEndpoint| {
            picked.address == name || picked.url == name || picked.candidate == name
        };
        if let Some(index) = self.endpoints.iter().position(is_named)
            && index != self.serving
        {
            self.serving = index;
            self.has_responded = false;
            self.prefill = None;
            self.observer.on(RequestEvent::Sending {
                engine: &self.endpoints[index].engine,
                names_rank: false,
            });
            self.judge_engine(false);
        }
    }

    /// The prompt has been computed.
    fn progressed(&mut self) {
        if let Some(mut prefill) = self.prefill.take() {
            let predicted = prefill.computed(false);
            self.observer.on(RequestEvent::Prefilled {
                engine: &prefill.engine,
                predicted,
                cached: None,
            });
        }
        self.observer.on(RequestEvent::Progressed);
    }

    /// Only the first response counts.
    fn respond(&mut self, status: u16, is_judged: bool) {
        if !self.has_responded {
            self.has_responded = true;
            self.judge_engine(is_judged);
            self.observer.on(RequestEvent::Responded(status));
        }
    }

    fn end(mut self, report: &v1::PickReport, is_trusted: bool) {
        let end = match report.event() {
            Event::Done => {
                if !self.has_responded {
                    self.judge_engine(is_trusted);
                    // Progress comes before the status, because the TTFT is not known.
                    self.progressed();
                    self.observer.on(RequestEvent::Responded(200));
                }
                End::Complete
            }
            Event::Failed => {
                let status = match u16::try_from(report.status) {
                    Ok(0) | Err(_) => NO_ANSWER,
                    Ok(status) => status,
                };

                let TicketEndpoint { engine, picked } = &self.endpoints[self.serving];
                if is_trusted && status == 400 && picked.rank.is_some() {
                    engine.rank_may_be_refused(self.placed_at);
                }

                self.respond(status, is_trusted);
                if !is_trusted {
                    self.judge_engine(false);
                }
                End::Failed(ResponseFault::Error(status))
            }
            _ => End::Cancelled,
        };

        let usage = report.prompt_tokens.map(|prompt_tokens| Usage {
            prompt_tokens: prompt_tokens.into(),
            cached_tokens: report.cached_tokens.map(u64::from),
            completion_tokens: report.completion_tokens.unwrap_or(0).into(),
        });
        self.observer.finished(end, usage);
    }
}
