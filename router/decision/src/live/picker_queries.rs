//! Asks the other pickers about an id that one of them has given to a client: the id of a stored response, or a
//! ticket of the Pick API.
//!
//! There are too many ids to broadcast. The client may also return before a broadcast arrives, whereas the
//! picker that gave out the id always knows it before the client does.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use common_live::PickerUpdateExchange;
use parking_lot::Mutex;
use pool_monitor::{EngineId, EnginesByHashKey};
use proto_api::limits::PICK_REPORTS;
use proto_api::v1::picker_question::Subject;
use proto_api::v1::{self, PickerNews};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::updates::UpdateNotifier;

/// Answers take milliseconds. After this time the asker goes on without one.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The ids of all open queries together, and likewise their reports. It bounds the size of a message.
const SUBJECTS_MAX: usize = PICK_REPORTS;

type ObjectFinder = dyn Fn(&str) -> Option<EngineId> + Send + Sync;
type TicketTaker = dyn Fn(&v1::PickReport, bool) -> bool + Send + Sync;

/// The other pickers of the pool, as far as the live view reaches them.
pub struct OtherPickerQueryClient {
    own_tag: u32,
    queries: Mutex<PickerQueries>,
    ids: Semaphore,
    reports: Semaphore,
    keys: Mutex<EnginesByHashKey>,
    notifier: Arc<UpdateNotifier>,
    find_object: OnceLock<Box<ObjectFinder>>,
    take_report: OnceLock<Box<TicketTaker>>,
}

#[derive(Default)]
struct PickerQueries {
    pickers: Vec<u64>,
    last_number: u64,
    open: HashMap<u64, OpenPickerQuery>,
    /// By the pickers to which they go.
    unsent: BTreeMap<Vec<u64>, PickerNews>,
}

struct OpenPickerQuery {
    /// The pickers that have not answered yet.
    awaited: Vec<u64>,
    /// Dropped when nobody is awaited any more.
    reply: oneshot::Sender<v1::PickerAnswer>,
}

/// Closes a query when its asker stops waiting.
struct PickerQueryGuard<'a> {
    queries: &'a Mutex<PickerQueries>,
    number: u64,
}

impl OtherPickerQueryClient {
    pub(super) fn new(
        own_id: u64,
        keys: EnginesByHashKey,
        notifier: Arc<UpdateNotifier>,
    ) -> Arc<Self> {
        Arc::new(Self {
            own_tag: tag_of(own_id),
            queries: Mutex::default(),
            ids: Semaphore::new(SUBJECTS_MAX),
            reports: Semaphore::new(SUBJECTS_MAX),
            keys: Mutex::new(keys),
            notifier,
            find_object: OnceLock::new(),
            take_report: OnceLock::new(),
        })
    }

    /// The number that this picker puts into its tickets, so that the others know whose they are.
    #[must_use]
    pub fn own_tag(&self) -> u32 {
        self.own_tag
    }

    /// Whether another picker with this tag is reached.
    #[must_use]
    pub fn has_tag(&self, tag: u32) -> bool {
        let pickers = &self.queries.lock().pickers;
        pickers.iter().any(|picker| tag_of(*picker) == tag)
    }

    /// Sets how this picker finds the engine of a stored object for the others.
    pub fn answer_objects(&self, find: impl Fn(&str) -> Option<EngineId> + Send + Sync + 'static) {
        self.find_object.get_or_init(|| Box::new(find));
    }

    /// Sets how this picker applies a report that was made at another. `take` also gets whether the caller
    /// is trusted, and returns whether the ticket was open.
    pub fn answer_tickets(
        &self,
        take: impl Fn(&v1::PickReport, bool) -> bool + Send + Sync + 'static,
    ) {
        self.take_report.get_or_init(|| Box::new(take));
    }

    /// The engine that keeps the object, if another picker knows it.
    pub async fn locate_object(&self, id: &str) -> Option<EngineId> {
        let subject = Subject::StoredObject(id.to_owned());
        let answer = self.ask(|_| true, subject).await?;

        let mut keys = self.keys.lock();
        keys.refresh();
        Some(keys.engine(answer.engine?)?.id)
    }

    /// Passes reports on to the picker with this tag. Returns for each whether its ticket was open, or
    /// `None` if that picker has not answered.
    pub async fn report_tickets(
        &self,
        tag: u32,
        reports: Vec<v1::PickReport>,
        trusted: bool,
    ) -> Option<Vec<bool>> {
        let subject = Subject::Tickets(v1::TicketReports { reports, trusted });
        let answer = self.ask(|id| tag_of(id) == tag, subject).await?;
        Some(answer.were_open)
    }

    /// The first answer that says anything.
    async fn ask(
        &self,
        is_asked: impl Fn(u64) -> bool,
        subject: Subject,
    ) -> Option<v1::PickerAnswer> {
        let (budget, count) = match &subject {
            Subject::StoredObject(_) => (&self.ids, 1),
            Subject::Tickets(tickets) => (&self.reports, tickets.reports.len()),
        };

        let answered = async {
            let _permit = budget.acquire_many(count.try_into().ok()?).await.ok()?;
            let (number, answer) = self.queries.lock().open(is_asked, subject)?;
            let _asking = PickerQueryGuard {
                queries: &self.queries,
                number,
            };

            self.notifier.notify();
            answer.await.ok()
        };
        timeout(QUERY_TIMEOUT, answered).await.ok()?
    }

    /// Returns whether the pickers differ from those before.
    pub(super) fn set_pickers(&self, pickers: impl Iterator<Item = u64>) -> bool {
        let pickers: Vec<_> = pickers.collect();
        let mut queries = self.queries.lock();
        if queries.pickers == pickers {
            return false;
        }

        queries.open.retain(|_, open| {
            open.awaited.retain(|picker| pickers.contains(picker));
            !open.awaited.is_empty()
        });
        queries.pickers = pickers;
        true
    }

    /// Sends the queries and answers that have gathered.
    pub(super) fn send(&self, exchange: &PickerUpdateExchange) {
        let unsent = std::mem::take(&mut self.queries.lock().unsent);
        for (pickers, update) in unsent {
            exchange.send_to(&pickers, &update.encoded());
        }
    }

    pub(super) fn receive(&self, from: u64, update: PickerNews) {
        let answers: Vec<_> = update
            .questions
            .iter()
            .map(|query| self.answer(query))
            .collect();

        let mut queries = self.queries.lock();
        for answer in update.answers {
            queries.take_answer(from, answer);
        }

        if !answers.is_empty() {
            let unsent = queries.unsent.entry(vec![from]).or_default();
            unsent.answers.extend(answers);
            self.notifier.notify();
        }
    }

    fn answer(&self, query: &v1::PickerQuestion) -> v1::PickerAnswer {
        let mut answer = v1::PickerAnswer {
            number: query.number,
            ..v1::PickerAnswer::default()
        };

        match &query.subject {
            Some(Subject::StoredObject(id)) => answer.engine = self.key_of_engine_with(id),
            Some(Subject::Tickets(tickets)) => {
                if let Some(take) = self.take_report.get() {
                    let reports = tickets.reports.iter();
                    answer.were_open = reports
                        .map(|report| take(report, tickets.trusted))
                        .collect();
                }
            }
            // The subject is one of a later release.
            None => {}
        }
        answer
    }

    fn key_of_engine_with(&self, object: &str) -> Option<u64> {
        let engine = self.find_object.get()?(object)?;

        let mut keys = self.keys.lock();
        keys.refresh();
        keys.key(engine)
    }
}

impl PickerQueries {
    /// `None` if there is nobody to ask.
    fn open(
        &mut self,
        is_asked: impl Fn(u64) -> bool,
        subject: Subject,
    ) -> Option<(u64, oneshot::Receiver<v1::PickerAnswer>)> {
        let mut awaited = self.pickers.clone();
        awaited.retain(|picker| is_asked(*picker));
        if awaited.is_empty() {
            return None;
        }

        self.last_number += 1;
        let number = self.last_number;
        let unsent = self.unsent.entry(awaited.clone()).or_default();
        unsent.questions.push(v1::PickerQuestion {
            number,
            subject: Some(subject),
        });

        let (reply, answer) = oneshot::channel();
        self.open.insert(number, OpenPickerQuery { awaited, reply });
        Some((number, answer))
    }

    fn take_answer(&mut self, from: u64, answer: v1::PickerAnswer) {
        let Some(mut open) = self.open.remove(&answer.number) else {
            return;
        };

        if answer.engine.is_some() || !answer.were_open.is_empty() {
            // This fails if the asker has just left.
            let _ = open.reply.send(answer);
            return;
        }

        open.awaited.retain(|picker| *picker != from);
        if !open.awaited.is_empty() {
            self.open.insert(answer.number, open);
        }
    }
}

impl Drop for PickerQueryGuard<'_> {
    fn drop(&mut self) {
        self.queries.lock().open.remove(&self.number);
    }
}

fn tag_of(picker: u64) -> u32 {
    picker as u32
}
