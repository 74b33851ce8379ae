//! The pickers' ledgers, and the news between them in virtual time.
//!
//! The ledgers and the times at which a picker sends are the product's. The way through a scorer is a
//! delay, and a lost message is a broken stream: the receiver forgets the sender's requests in flight
//! until it gets the whole part again.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use router_cost::{
    Ledger, NEWS_INTERVAL, Placement, Policy, PrefillEnd, RequestState, SentRequest,
    URGENT_NEWS_PAUSE,
};

/// The time from a break until the stream has been joined again.
const REJOIN_TIME: Duration = Duration::from_millis(500);

/// How news travels between pickers.
#[derive(Debug, Clone, Copy, PartialEq, clap::Args)]
pub(crate) struct NewsOptions {
    /// With a trace: milliseconds from one picker through a scorer to another. The default is what real
    /// processes show.
    #[arg(long = "news-delay", default_value_t = Self::default().delay_ms)]
    pub(crate) delay_ms: f64,
    /// With a trace: the share of those messages at which the stream breaks. 1: there is no scorer.
    #[arg(long = "news-loss", default_value_t = Self::default().loss)]
    pub(crate) loss: f64,
}

impl Default for NewsOptions {
    fn default() -> Self {
        Self {
            delay_ms: 2.0,
            loss: 0.0,
        }
    }
}

impl NewsOptions {
    pub(crate) fn validate(&self) -> Result<()> {
        let Self { delay_ms, loss } = *self;
        ensure!(
            (0.0..=60_000.0).contains(&delay_ms),
            "the news' delay is {delay_ms} ms; give 0 to 60000"
        );
        ensure!(
            (0.0..=1.0).contains(&loss),
            "the news' loss is {loss}; give 0 to 1"
        );
        Ok(())
    }
}

/// Names a request to the [`LiveView`] that has counted it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestId {
    picker: usize,
    number: u64,
}

pub(crate) struct LiveView {
    pickers: Vec<Picker>,
    options: NewsOptions,
    /// By time, and then in the order in which they were scheduled.
    events: BTreeMap<(Instant, u64), Event>,
    last_event: u64,
    random: SmallRng,
}

struct Picker {
    ledger: Ledger<usize>,
    /// When it sends next, if it has news.
    due_at: Option<Instant>,
    /// Its interval began at this time.
    sent_at: Instant,
    urgent_not_before: Instant,
    /// By picker: the stream to it is broken until then.
    broken_until: Vec<Option<Instant>>,
}

enum Event {
    PrefillEnded(RequestId, PrefillEnd),
    Ended(RequestId),
    Publish(usize),
    Arrive { from: usize, to: usize, news: News },
}

enum News {
    Changes(Rc<[RequestState<usize>]>),
    Whole(Rc<[RequestState<usize>]>),
    Break,
}

impl LiveView {
    /// Virtual time begins at `start`.
    pub(crate) fn new(pickers: usize, options: NewsOptions, seed: u64, start: Instant) -> Self {
        let picker = |_| Picker {
            ledger: Ledger::new(Policy::default()),
            due_at: None,
            sent_at: start,
            urgent_not_before: start,
            broken_until: vec![None; pickers],
        };
        Self {
            pickers: (0..pickers).map(picker).collect(),
            options,
            events: BTreeMap::new(),
            last_event: 0,
            random: SmallRng::seed_from_u64(seed),
        }
    }

    pub(crate) fn pickers(&self) -> usize {
        self.pickers.len()
    }

    /// A turn is held back, so its evicted context stops counting. All pickers learn of that at once.
    pub(crate) fn forget_context(&mut self, conversation: u64, prompt_tokens: u32, now: Instant) {
        for picker in 0..self.pickers() {
            let ledger = self.ledger(picker, now);
            ledger.forget_context(conversation, prompt_tokens, now);
        }
    }

    /// What a picker knows at `now`.
    pub(crate) fn ledger(&mut self, picker: usize, now: Instant) -> &mut Ledger<usize> {
        while let Some(next) = self.events.first_entry()
            && next.key().0 <= now
        {
            let ((time, _), event) = next.remove_entry();
            self.happen(event, time);
        }
        &mut self.pickers[picker].ledger
    }

    pub(crate) fn send(
        &mut self,
        picker: usize,
        engine: usize,
        request: SentRequest,
        now: Instant,
    ) -> RequestId {
        let placement = Placement::whole(engine);
        let number = self.ledger(picker, now).send(placement, request, now);

        let due_at = now.max(self.pickers[picker].urgent_not_before);
        if self.publish_by(picker, due_at) {
            self.pickers[picker].urgent_not_before = due_at + URGENT_NEWS_PAUSE;
        }
        RequestId { picker, number }
    }

    /// Engines are observed one after the other, so `time` may be earlier than in the call before.
    pub(crate) fn end_prefill(&mut self, request: RequestId, end: PrefillEnd, time: Instant) {
        self.observe(Event::PrefillEnded(request, end), time);
    }

    pub(crate) fn end(&mut self, request: RequestId, time: Instant) {
        self.observe(Event::Ended(request), time);
    }

    fn observe(&mut self, event: Event, time: Instant) {
        if self.has_news() {
            self.schedule(event, time);
        } else {
            self.happen(event, time);
        }
    }

    fn has_news(&self) -> bool {
        self.pickers.len() > 1 && self.options.loss < 1.0
    }

    fn schedule(&mut self, event: Event, time: Instant) {
        self.last_event += 1;
        self.events.insert((time, self.last_event), event);
    }

    fn happen(&mut self, event: Event, now: Instant) {
        match event {
            Event::PrefillEnded(RequestId { picker, number }, end) => {
                self.pickers[picker].ledger.end_prefill(number, end, now);
                self.publish_at_next_interval(picker, now);
            }
            Event::Ended(RequestId { picker, number }) => {
                self.pickers[picker].ledger.end(number, now);
                self.publish_at_next_interval(picker, now);
            }
            Event::Publish(picker) => self.publish(picker, now),
            Event::Arrive { from, to, news } => {
                let ledger = &mut self.pickers[to].ledger;
                match news {
                    News::Changes(states) => ledger.apply_changes(from as u64, &states, now),
                    News::Whole(states) => ledger.apply_whole(from as u64, &states, now),
                    News::Break => ledger.end_part(from as u64, now),
                }
            }
        }
    }

    fn publish_at_next_interval(&mut self, picker: usize, now: Instant) {
        let sent_at = self.pickers[picker].sent_at;
        let intervals = now.duration_since(sent_at).div_duration_f64(NEWS_INTERVAL);
        self.publish_by(
            picker,
            sent_at + NEWS_INTERVAL.mul_f64(intervals.floor() + 1.0),
        );
    }

    /// Returns whether that is sooner than the picker would have sent otherwise.
    fn publish_by(&mut self, picker: usize, due_at: Instant) -> bool {
        let is_sooner = self.pickers[picker].due_at.is_none_or(|due| due_at < due);
        if is_sooner && self.has_news() {
            self.pickers[picker].due_at = Some(due_at);
            self.schedule(Event::Publish(picker), due_at);
        }
        is_sooner
    }

    fn publish(&mut self, from: usize, now: Instant) {
        // The news has gone earlier than was planned at first.
        let sender = &mut self.pickers[from];
        if sender.due_at.take_if(|due_at| *due_at == now).is_none() {
            return;
        }
        sender.sent_at = now;

        let changes: Option<Rc<[_]>> = sender.ledger.take_changes().map(Rc::from);
        let arrives_at = now + Duration::from_secs_f64(self.options.delay_ms / 1e3);
        for to in (0..self.pickers.len()).filter(|to| *to != from) {
            if let Some(news) = self.news_for(from, to, changes.as_ref(), now) {
                self.schedule(Event::Arrive { from, to, news }, arrives_at);
            }
        }

        let broken = self.pickers[from].broken_until.iter().flatten();
        if let Some(&rejoined_at) = broken.min() {
            self.publish_by(from, rejoined_at);
        }
    }

    /// `None` while the stream is broken.
    fn news_for(
        &mut self,
        from: usize,
        to: usize,
        changes: Option<&Rc<[RequestState<usize>]>>,
        now: Instant,
    ) -> Option<News> {
        let sender = &mut self.pickers[from];
        let broken_until = &mut sender.broken_until[to];
        if broken_until.is_some_and(|until| now < until) {
            return None;
        }
        let has_rejoined = broken_until.take().is_some();

        if self.random.random_bool(self.options.loss) {
            *broken_until = Some(now + REJOIN_TIME);
            return Some(News::Break);
        }

        Some(match changes {
            Some(changes) if !has_rejoined => News::Changes(Rc::clone(changes)),
            _ => News::Whole(sender.ledger.whole_part().into()),
        })
    }
}
