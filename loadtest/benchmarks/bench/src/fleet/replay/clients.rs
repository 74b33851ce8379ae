//! When the requests of a trace are sent, given up, and sent again.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::f64::consts::TAU;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::setup::ReplaySetup;
use super::{RELEASE_SECONDS, SCRAPE_SECONDS};
use crate::fleet::traffic::trace::{ArrivalTiming, Trace};

/// Users begin within this many seconds.
const RAMP_SECONDS: f64 = 120.0;

/// Up to this many seconds are added to each pause, because traces record whole seconds.
const PAUSE_JITTER_SECONDS: f64 = 0.5;

/// The load at a wave's crest, as a multiple of that at its ends.
pub(crate) const WAVE_HEIGHT: f64 = 4.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DueClientEvent {
    Attempt(usize),
    /// The client's patience with a try ends. `attempt` counts the tries before it.
    Timeout {
        request: usize,
        attempt: u32,
    },
}

pub(crate) struct Clients<'a> {
    trace: &'a Trace,
    setup: &'a ReplaySetup,
    /// New requests, of which only `remaining` are sent.
    new: TimerQueue<usize>,
    remaining: usize,
    /// Timeouts and further tries of requests that have been sent.
    later: TimerQueue<DueClientEvent>,
    /// By request: how often its client has given up.
    timeouts: HashMap<usize, i32>,

    /// The first requests of the sessions that no user has begun.
    sessions: Vec<usize>,
    /// By the request that a user sends next: when that user leaves.
    leaves_at: HashMap<usize, f64>,
    random: SmallRng,
}

struct TimerQueue<T>(BinaryHeap<Reverse<(Duration, T)>>);

impl<'a> Clients<'a> {
    pub(crate) fn new(trace: &'a Trace, setup: &'a ReplaySetup) -> Self {
        let mut clients = Self {
            trace,
            setup,
            new: TimerQueue(BinaryHeap::new()),
            remaining: setup.requests(trace),
            later: TimerQueue(BinaryHeap::new()),
            timeouts: HashMap::new(),
            sessions: Vec::new(),
            leaves_at: HashMap::new(),
            random: SmallRng::seed_from_u64(setup.seed),
        };

        match (trace.timing, setup.wave_seconds) {
            (ArrivalTiming::Sessions, _) => clients.begin_users(),
            (ArrivalTiming::Timestamps { tick_seconds }, None) => clients.stretch(tick_seconds),
            _ => clients.draw(),
        }
        clients
    }

    /// Infinite if nothing is due.
    pub(crate) fn next_at(&self) -> f64 {
        self.next_new_at().min(self.later.next_at())
    }

    /// What is due next. There must be something.
    pub(crate) fn take(&mut self) -> DueClientEvent {
        if self.later.next_at() < self.next_new_at() {
            return self.later.take();
        }
        self.remaining -= 1;
        DueClientEvent::Attempt(self.new.take())
    }

    /// A try has begun.
    pub(crate) fn wait_for(&mut self, request: usize, attempt: u32, now: f64) {
        if let Some(patience) = self.setup.clients.patience {
            let timeouts = self.timeouts.get(&request).copied().unwrap_or(0);
            let timeout = DueClientEvent::Timeout { request, attempt };
            self.later
                .add(now + patience * 2f64.powi(timeouts), timeout);
        }
    }

    pub(crate) fn lose_patience(&mut self, request: usize) {
        *self.timeouts.entry(request).or_default() += 1;
    }

    pub(crate) fn try_again(&mut self, request: usize, time: f64) {
        self.later.add(time, DueClientEvent::Attempt(request));
    }

    /// A user goes on with the session, or begins another. A pause lasts at least until the next scrape,
    /// so that engines can run from one scrape to the next undisturbed.
    pub(crate) fn answered(&mut self, request: usize, now: f64) {
        let leaves_at = self.leaves_at.remove(&request);
        let Some(leaves_at) = leaves_at.filter(|time| now < *time) else {
            return;
        };

        let requests = &self.trace.requests;
        let next = Some(request + 1);
        let next = next.filter(|next| requests.get(*next).is_some_and(|it| it.is_later_turn));
        if let Some(next) = next.or_else(|| self.sessions.pop()) {
            let pause = requests[next].seconds.min(self.setup.pause_max);
            let jitter = PAUSE_JITTER_SECONDS * self.random.random::<f64>();
            let delay = if self.setup.pause_max > 0.0 {
                pause.max(SCRAPE_SECONDS) + jitter
            } else {
                RELEASE_SECONDS
            };
            self.new.add(now + delay, next);
            self.leaves_at.insert(next, leaves_at);
        }
    }

    fn next_new_at(&self) -> f64 {
        let next_at = self.new.next_at();
        if self.remaining == 0 || next_at > self.setup.end_seconds {
            return f64::INFINITY;
        }
        next_at
    }

    /// Sends the requests at their timestamps, stretched to the load. Each is somewhere within its tick of
    /// the trace's clock, and their order is kept.
    fn stretch(&mut self, tick_seconds: f64) {
        let requests = &self.trace.requests[..self.remaining];
        let first = requests[0].seconds;
        let span = requests[requests.len() - 1].seconds - first;
        if span == 0.0 {
            return self.draw();
        }

        let mut times = Vec::new();
        for request in requests {
            times.push(request.seconds - first + tick_seconds * self.random.random::<f64>());
        }
        times.sort_by(f64::total_cmp);

        let stretch = requests.len() as f64 / self.setup.load / (span + tick_seconds);
        for (request, time) in times.into_iter().enumerate() {
            self.new.add(time * stretch, request);
        }
    }

    /// Sends the requests at random times.
    fn draw(&mut self) {
        let wave_seconds = self.setup.wave_seconds.unwrap_or(f64::INFINITY);
        let mut now = 0.0;
        for request in 0..self.remaining {
            let rate = self.setup.load * wave_height(now / wave_seconds);
            now -= (1.0 - self.random.random::<f64>()).ln() / rate;
            if now > wave_seconds {
                return;
            }
            self.new.add(now, request);
        }
    }

    fn begin_users(&mut self) {
        let requests = &self.trace.requests;
        let firsts = (0..requests.len()).filter(|at| !requests[*at].is_later_turn);
        self.sessions = firsts.collect();
        self.sessions.shuffle(&mut self.random);

        let ReplaySetup {
            load, wave_seconds, ..
        } = *self.setup;
        let users = load * wave_seconds.map_or(1.0, |_| WAVE_HEIGHT);
        let waiting = self.sessions.len().saturating_sub(users.ceil() as usize);

        for (user, first) in self.sessions.split_off(waiting).into_iter().enumerate() {
            let (joins_at, leaves_at) = match wave_seconds {
                Some(seconds) => {
                    let phase = wave_phase(user as f64 / load);
                    (phase * seconds, (1.0 - phase) * seconds)
                }
                None => (0.0, f64::INFINITY),
            };
            let delay = RAMP_SECONDS * self.random.random::<f64>();
            self.new.add(joins_at + delay, first);
            self.leaves_at.insert(first, leaves_at);
        }
    }
}

/// The load as a multiple of that at the wave's ends. `phase` goes from 0 to 1.
fn wave_height(phase: f64) -> f64 {
    1.0 + (WAVE_HEIGHT - 1.0) * (1.0 - (TAU * phase).cos()) / 2.0
}

/// The first phase at which the wave has this height.
fn wave_phase(height: f64) -> f64 {
    let risen = ((height - 1.0) / (WAVE_HEIGHT - 1.0)).clamp(0.0, 1.0);
    (1.0 - 2.0 * risen).acos() / TAU
}

impl<T: Ord> TimerQueue<T> {
    fn add(&mut self, seconds: f64, item: T) {
        self.0
            .push(Reverse((Duration::from_secs_f64(seconds), item)));
    }

    fn next_at(&self) -> f64 {
        let next = self.0.peek();
        next.map_or(f64::INFINITY, |Reverse((time, _))| time.as_secs_f64())
    }

    fn take(&mut self) -> T {
        let Reverse((_, item)) = self.0.pop().expect("something is due");
        item
    }
}
