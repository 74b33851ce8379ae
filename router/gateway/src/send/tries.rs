//! The rules for a request's next try, as a state machine: events in, effects out.
//!
//! | what happens | then |
//! |---|---|
//! | the connection is refused | the next engine |
//! | it ends without an answer; 429, 503; another 5xx for a model | the next engine; the last such answer passes |
//! | 401 for the gateway's own key | the same |
//! | 400 or 422 with a rank that the decision named | the same engine without the rank |
//! | 404, 405; 400 for a model that the engine does not list | an engine that lists the model now |
//! | 400 | an engine with a longer context |
//! | silence | the next engine if the request has timed out; otherwise the engine may still compute |
//! | a peer is lost before the first token | the next engine |
//! | 5xx from a peer's gateway, except 503 | it passes: the peer has tried its engines |
//! | a prefill engine fails | the next prefill engine |
//! | a request with a KV transfer fails | the same engine gets the plain body |
//!
//! Each engine is tried once, and [`REACHED_MAX`] in all. Prefill engines that fail count too. A
//! request with a client's own KV transfer is sent only once.

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use router_monitor::{HealthTier, Outcome};

/// The most engines that one request reaches. A request that crashes engines must not reach all of
/// them.
const REACHED_MAX: usize = 3;

/// The tries of one request. `E` names an engine.
pub(super) struct Tries<E> {
    state: State<E>,
    request: RequestFacts,
    first_choice: Option<E>,
    candidates: VecDeque<E>,
    has_asked_for_spares: bool,
    /// The number of engines that have received the request.
    reached: usize,
    reached_at_start: usize,
    /// The status of the last answer, which the client gets unless a better one comes.
    kept_status: Option<u16>,
}

/// What the rules need to know of a request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequestFacts {
    pub(super) names_model: bool,
    /// The decision has named a rank of its first choice.
    pub(super) names_rank: bool,
    /// The body has a client's own KV transfer.
    pub(super) is_single_use: bool,
    /// The number of engines that the request has reached in another cluster.
    pub(super) reached_elsewhere: usize,
}

enum State<E> {
    /// The driver looks for candidates.
    Searching,
    Sending(Try<E>),
    /// The engine has refused the request with a rank, and gets it again without.
    Repeating(Try<E>),
    Done,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Try<E> {
    pub(super) engine: E,
    pub(super) is_first_choice: bool,
    pub(super) names_rank: bool,
}

pub(super) enum Event<E> {
    /// The engines to try, best first. They replace the earlier candidates.
    Candidates(VecDeque<E>),
    /// The engine of the try cannot take a request now, and got none.
    Skipped,
    Tried(TryResult),
}

pub(super) type TryResult = Result<Reply, Failure>;

#[derive(Debug, Clone, Copy)]
pub(super) struct Reply {
    /// The status of the response, or that of an error in its first event.
    pub(super) status: u16,
    /// The engine was sent the gateway's key, and not the client's.
    pub(super) had_gateway_key: bool,
    /// A peer's gateway has answered, and not a proxy on the way to it.
    pub(super) is_from_peer: bool,
}

/// Why an engine gave no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    Unreachable,
    /// The connection has ended. The request may be what has ended the engine's process.
    Cut,
    /// The gateway has stopped waiting, because the engine is down or shows no work.
    TimedOut,
    /// The engine has sent nothing for as long as the settings allow.
    Silent(Duration),
    Malformed,
    NoPrefill,
}

/// What a try says about its engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The rest of the request's life will tell.
    Open,
    /// The same, and the engine does not take the rank that the decision named.
    RankRefused,
    Blameless,
    /// The engine has failed. Whose fault that is depends on the other tries: see [`blame`].
    Suspect,
    Failed(Outcome),
}

/// What the driver is to do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next<E> {
    Try(Try<E>),
    /// The last try is repeated without its rank. Its answer is not kept.
    Repeat(Try<E>),
    /// Find untried engines of this health tier or a better one.
    FindSpares(HealthTier),
    /// Find the engines that may serve what `refuser` has refused.
    FindBetter {
        refuser: E,
        status: u16,
    },
    /// The client gets the last answer.
    Pass,
    Refuse(Refusal),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    NoneReached,
    NoAnswer,
    Silent(Duration),
    NoPrefill,
}

/// What follows a failure of a prefill engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterPrefill {
    RepeatWithoutRank,
    NextEngine,
    /// The request may not reach another prefill engine.
    GiveUp,
    /// The request is at fault.
    PassRefusal,
}

/// What follows a request with a KV transfer to vLLM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterTransfer {
    /// Its result is that of the try.
    Keep,
    SendPlain,
}

impl<E: Clone + PartialEq> Tries<E> {
    /// The first event is [`Event::Candidates`] with the decision's engines.
    pub(super) fn new(request: RequestFacts, first_choice: Option<E>) -> Self {
        // Every request may reach one engine here. A KV transfer can be read only once, so a request
        // that brings one gets no second engine.
        let reached = if request.is_single_use {
            REACHED_MAX - 1
        } else {
            request.reached_elsewhere.min(REACHED_MAX - 1)
        };

        Self {
            state: State::Searching,
            request,
            first_choice,
            candidates: VecDeque::new(),
            has_asked_for_spares: false,
            reached,
            reached_at_start: reached,
            kept_status: None,
        }
    }

    pub(super) fn reached(&self) -> usize {
        self.reached
    }

    /// Whether the engine that is tried now is the last that the request may reach.
    pub(super) fn is_last_try(&self) -> bool {
        self.reached + 1 >= REACHED_MAX
    }

    pub(super) fn on(&mut self, event: Event<E>) -> (Verdict, Next<E>) {
        match (mem::replace(&mut self.state, State::Done), event) {
            (State::Searching, Event::Candidates(candidates)) => {
                self.candidates = candidates;
                (Verdict::Open, self.choose())
            }
            (State::Sending(_), Event::Skipped) => (Verdict::Open, self.choose()),

            (State::Sending(mut tried), Event::Tried(Ok(reply)))
                if tried.names_rank && may_be_about_rank(reply.status) =>
            {
                tried.names_rank = false;
                self.state = State::Repeating(tried.clone());
                (Verdict::Open, Next::Repeat(tried))
            }
            (State::Repeating(_), Event::Tried(Ok(reply))) if reply.status < 300 => {
                (Verdict::RankRefused, Next::Pass)
            }

            (State::Sending(tried) | State::Repeating(tried), Event::Tried(result)) => match result
            {
                Ok(reply) => self.answered(tried.engine, reply),
                Err(failure) => self.failed(failure),
            },

            // The driver answers each step with its own kind of event.
            _ => (Verdict::Open, self.give_up()),
        }
    }

    /// A prefill engine has not computed the prompt, during the try of a decode engine.
    pub(super) fn on_prefill_failure(
        &mut self,
        result: TryResult,
        named_rank: bool,
    ) -> (Verdict, AfterPrefill) {
        let verdict = match result {
            Err(failure) => self.judge(failure),
            Ok(reply) if named_rank && may_be_about_rank(reply.status) => {
                return (Verdict::Blameless, AfterPrefill::RepeatWithoutRank);
            }
            Ok(reply) if reply.status == 429 => {
                self.reached += 1;
                Verdict::Blameless
            }
            Ok(reply) if reply.status >= 500 || self.is_engines_fault(reply) => {
                self.reached += 1;
                Verdict::Suspect
            }
            Ok(_) => return (Verdict::Blameless, AfterPrefill::PassRefusal),
        };

        // The last engine that a request may reach is its decode engine.
        if self.is_last_try() {
            (verdict, AfterPrefill::GiveUp)
        } else {
            (verdict, AfterPrefill::NextEngine)
        }
    }

    /// The engine of the try was sent a body with a KV transfer.
    pub(super) fn on_transfer(&mut self, result: TryResult) -> AfterTransfer {
        match result.map(|reply| reply.status) {
            Ok(400 | 422 | 500) => AfterTransfer::SendPlain,
            Ok(_) | Err(Failure::Silent(_)) => AfterTransfer::Keep,
            Err(Failure::Cut) => {
                self.reached += 1;
                AfterTransfer::SendPlain
            }
            Err(_) => AfterTransfer::SendPlain,
        }
    }

    fn answered(&mut self, engine: E, reply: Reply) -> (Verdict, Next<E>) {
        let status = reply.status;
        self.reached += 1;
        self.kept_status = Some(status);

        match status {
            429 => (Verdict::Blameless, self.choose()),
            _ if self.is_engines_fault(reply) => {
                // The peer has tried its own engines.
                if reply.is_from_peer && !matches!(status, 401 | 503) {
                    self.reached = REACHED_MAX;
                }
                (Verdict::Suspect, self.choose())
            }
            400 | 404 | 405 if self.request.names_model => {
                self.state = State::Searching;
                let refuser = engine;
                (Verdict::Blameless, Next::FindBetter { refuser, status })
            }
            _ => (Verdict::Open, Next::Pass),
        }
    }

    fn failed(&mut self, failure: Failure) -> (Verdict, Next<E>) {
        let verdict = self.judge(failure);
        let next = match failure {
            Failure::Unreachable | Failure::Cut | Failure::TimedOut => self.choose(),
            Failure::Silent(limit) => Next::Refuse(Refusal::Silent(limit)),
            Failure::Malformed => Next::Refuse(Refusal::NoAnswer),
            Failure::NoPrefill => Next::Refuse(Refusal::NoPrefill),
        };
        (verdict, next)
    }

    /// Also counts the engine as reached, where the request may go on.
    fn judge(&mut self, failure: Failure) -> Verdict {
        if matches!(failure, Failure::Cut | Failure::TimedOut) {
            self.reached += 1;
        }

        match failure {
            Failure::Unreachable => Verdict::Failed(Outcome::Unreachable),
            Failure::Cut | Failure::Malformed => Verdict::Suspect,
            Failure::TimedOut | Failure::Silent(_) => Verdict::Failed(Outcome::Abandoned),
            Failure::NoPrefill => Verdict::Failed(Outcome::Unknown),
        }
    }

    fn is_engines_fault(&self, reply: Reply) -> bool {
        match reply.status {
            401 => self.request.names_model && reply.had_gateway_key,
            503 => true,
            500.. => self.request.names_model,
            _ => false,
        }
    }

    fn choose(&mut self) -> Next<E> {
        if self.reached >= REACHED_MAX {
            return self.give_up();
        }

        if let Some(engine) = self.candidates.pop_front() {
            let is_first_choice = self.first_choice.as_ref() == Some(&engine);
            let names_rank =
                is_first_choice && self.request.names_rank && !self.request.is_single_use;
            let next = Try {
                engine,
                is_first_choice,
                names_rank,
            };
            self.state = State::Sending(next.clone());
            return Next::Try(next);
        }

        // The worse the client's answer is so far, the worse an engine is worth a try.
        let worst_tier = match self.kept_status {
            _ if self.has_asked_for_spares => return self.give_up(),
            None => HealthTier::LastResort,
            Some(500..) => HealthTier::Doubted,
            Some(_) => return self.give_up(),
        };
        self.has_asked_for_spares = true;
        self.state = State::Searching;
        Next::FindSpares(worst_tier)
    }

    fn give_up(&self) -> Next<E> {
        if self.kept_status.is_some() {
            Next::Pass
        } else if self.reached == self.reached_at_start {
            Next::Refuse(Refusal::NoneReached)
        } else {
            Next::Refuse(Refusal::NoAnswer)
        }
    }
}

/// The outcome at each of a request's `suspects`, once its tries are over. `status` is that of the
/// client's answer. A secondary model, such as an adapter, can fail at an engine that works.
pub(super) fn blame(status: Option<u16>, suspects: usize, is_secondary_model: bool) -> Outcome {
    if status.is_some_and(|status| status < 300) {
        Outcome::FailedAlone
    } else if is_secondary_model {
        Outcome::Unknown
    } else if suspects > 1 {
        Outcome::FailedEverywhere
    } else {
        Outcome::Failed
    }
}

fn may_be_about_rank(status: u16) -> bool {
    matches!(status, 400 | 422)
}

#[cfg(test)]
mod tests;
