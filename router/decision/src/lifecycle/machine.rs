//! A request's life as a state machine: events in, effects out.
//!
//! ```text
//!  AwaitingStream ── Responded ──▶ AwaitingToken
//!        │ Progressed                    │ Progressed
//!        ▼                               ▼
//!  AwaitingAnswer ── Responded ──▶ Answering
//!
//!  any state ── Finished, Abandoned, Unobserved ──▶ Ended
//! ```

use std::mem;
use std::sync::Arc;

use common_openai::{End, RefusedKind, ResponseFault, Usage};
use pool_monitor::{Engine, EngineId, Outcome, PromptProfile};

use super::observer::RequestEvent;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing has come of a streamed answer.
    AwaitingStream,
    /// No status has come, and no first token is to be timed.
    AwaitingAnswer,
    /// A streamed answer has a status, but no token.
    AwaitingToken(u16),
    /// The answer has a status, and a token if it is streamed.
    Answering(u16),
    Ended,
}

impl State {
    fn status(self) -> Option<u16> {
        match self {
            Self::AwaitingToken(status) | Self::Answering(status) => Some(status),
            Self::AwaitingStream | Self::AwaitingAnswer | Self::Ended => None,
        }
    }

    fn awaits_token(self) -> bool {
        matches!(self, Self::AwaitingStream | Self::AwaitingToken(_))
    }
}

/// What the driver is to do. An effect on a guard that is gone does nothing.
#[derive(Debug, Clone, Copy)]
pub(super) enum Effect<'a> {
    /// The request counts at this engine, without a rank. The attempt so far says nothing.
    MoveTo(&'a Arc<Engine>),
    /// The first choice's prediction was for a rank that the request does not name any more.
    ForgetRankPrediction,
    /// Forgets the prefill engine, unless the current engine cannot do without one.
    ForgetOptionalPrefill,
    /// Forgets the prefill engine and the P2P source. The engine computes the prompt itself.
    ForgetTransfer,
    /// The engine's cached tokens will show whether it has got this prefill engine's blocks.
    ExpectTransferFrom(&'a Arc<Engine>),
    NotePrefilled {
        engine: &'a Arc<Engine>,
        predicted: Option<u32>,
        cached: Option<u64>,
    },

    /// Begins an attempt with the request's own prompt, unless there is one.
    EnsureAttempt,
    ReplaceAttempt(Option<PromptProfile>),
    AttemptProgressed,
    AnswerEnded {
        is_whole: bool,
    },
    /// Counts as an answer that is not whole, unless only one of the engine's models may be at fault.
    AnswerHadError,
    /// Only an attempt's first outcome counts.
    EndAttempt(Outcome),
    /// Ends the attempt as failed, unless the status means busy or only one of its models has failed.
    FailAttempt(u16),
    /// Has the monitor ask for the engine's models and health.
    CheckEngine,
    AcceptRank,
    /// Notes a refusal of the rank. An engine that is known to take ranks is only asked for its ranks.
    RankMayBeRefused,

    NoteResponse,
    NoteFirstToken,
    NoteStreamWithoutToken,
    NoteFailure(RefusedKind),
    /// The prompt stops counting as work that the engine has to do.
    EndPrefill,
    /// The request goes on counting after its end, until the engine's metrics can show it.
    CountUntilSampled,
    ConfirmPrefix,
    /// Distrusts the engine's speculative routes.
    DistrustPrefixes,
    /// The engine will not compute the prompt.
    WithdrawPrompt,

    /// Updates the metrics, writes the log line, and judges an expected transfer.
    Count(RequestEnding),
    /// Tells the scorers.
    Report(RequestEnding),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct RequestEnding {
    pub(super) end: End,
    pub(super) status: Option<u16>,
    pub(super) usage: Option<Usage>,
}

pub(super) struct Machine {
    state: State,
    /// The engine that has the request.
    engine: EngineId,
    /// The request names a rank, and the engine has not yet shown that it takes the rank.
    names_rank: bool,
    /// See [`RequestEvent::StreamOpened`].
    is_stream_open: bool,
}

impl Machine {
    pub(super) fn new(engine: EngineId, is_streamed: bool, names_rank: bool) -> Self {
        let state = if is_streamed {
            State::AwaitingStream
        } else {
            State::AwaitingAnswer
        };

        Self {
            state,
            engine,
            names_rank,
            is_stream_open: false,
        }
    }

    /// Passes the effects to `emit` in their order. There is an event for each token, so they are not
    /// collected.
    pub(super) fn on<'a>(&mut self, event: RequestEvent<'a>, emit: &mut impl FnMut(Effect<'a>)) {
        if self.state == State::Ended {
            return;
        }

        match event {
            RequestEvent::Sending { engine, names_rank } => self.sending(engine, names_rank, emit),
            RequestEvent::Forwarded(engine) if engine.id != self.engine => {
                self.move_to(engine, emit);
                emit(Effect::EnsureAttempt);
            }
            RequestEvent::AnsweredBy(engine) if engine.id != self.engine => {
                self.move_to(engine, emit);
                emit(Effect::ForgetOptionalPrefill);
            }
            RequestEvent::Forwarded(_) | RequestEvent::AnsweredBy(_) => {}
            RequestEvent::NewAttempt(prompt) => emit(Effect::ReplaceAttempt(prompt)),
            RequestEvent::RankOptional => self.names_rank = false,

            RequestEvent::Prefilled {
                engine,
                predicted,
                cached,
            } => {
                emit(Effect::NotePrefilled {
                    engine,
                    predicted,
                    cached,
                });
            }
            RequestEvent::TransferDropped => emit(Effect::ForgetTransfer),
            RequestEvent::PrefilledUnannounced(engine) => emit(Effect::ExpectTransferFrom(engine)),

            RequestEvent::StreamOpened => self.is_stream_open = true,
            RequestEvent::Responded(status) => self.responded(status, emit),
            RequestEvent::Progressed => self.progressed(emit),
            RequestEvent::Failed(kind) if self.has_only_head() => {
                self.finished_behind_head(End::refused(kind), emit);
            }
            RequestEvent::Failed(kind) => emit(Effect::NoteFailure(kind)),

            RequestEvent::ModelMayBeMissing => emit(Effect::CheckEngine),
            RequestEvent::RankMayBeRefused if self.names_rank => emit(Effect::RankMayBeRefused),
            RequestEvent::RankMayBeRefused => {}
            RequestEvent::PromptComputed => self.prompt_computed(emit),
            RequestEvent::PrefixAssumed => {
                emit(Effect::ConfirmPrefix);
                emit(Effect::EndPrefill);
            }
            RequestEvent::ResponseHidden => {
                emit(Effect::ConfirmPrefix);
                emit(Effect::CountUntilSampled);
            }
            RequestEvent::BodyHidden => {
                emit(Effect::EndPrefill);
                if self.state.awaits_token() {
                    emit(Effect::NoteStreamWithoutToken);
                }
            }

            RequestEvent::Finished(end, usage) => self.finished(end, usage, emit),
            RequestEvent::Abandoned if self.has_only_head() => {
                self.finished_behind_head(End::Cancelled, emit);
            }
            RequestEvent::Abandoned => {
                emit(Effect::EndAttempt(Outcome::Abandoned));
                emit(Effect::Report(self.end(End::Cancelled, None)));
            }
            RequestEvent::Unobserved(outcome) => {
                emit(Effect::EndAttempt(outcome));
                self.state = State::Ended;
            }
        }
    }

    fn sending<'a>(
        &mut self,
        engine: &'a Arc<Engine>,
        names_rank: bool,
        emit: &mut impl FnMut(Effect<'a>),
    ) {
        if engine.id != self.engine {
            self.move_to(engine, emit);
            emit(Effect::ForgetOptionalPrefill);
        } else if names_rank != self.names_rank {
            self.move_to(engine, emit);
        }

        emit(Effect::EnsureAttempt);
    }

    /// The request goes to another engine, or to this one without its rank.
    fn move_to<'a>(&mut self, engine: &'a Arc<Engine>, emit: &mut impl FnMut(Effect<'a>)) {
        self.engine = engine.id;
        emit(Effect::MoveTo(engine));

        if mem::take(&mut self.names_rank) {
            emit(Effect::ForgetRankPrediction);
        }
    }

    fn responded<'a>(&mut self, status: u16, emit: &mut impl FnMut(Effect<'a>)) {
        self.state = if self.state.awaits_token() {
            State::AwaitingToken(status)
        } else {
            State::Answering(status)
        };
        emit(Effect::NoteResponse);

        match status {
            // The head of an unstreamed answer comes after the work.
            ..300 if !self.state.awaits_token() => emit(Effect::EndAttempt(Outcome::Served)),
            ..400 => {}
            429 => {
                emit(Effect::DistrustPrefixes);
                emit(Effect::WithdrawPrompt);
                emit(Effect::EndAttempt(Outcome::Busy));
            }
            // The request is at fault, so its next turn would fail at any engine.
            400..500 => {
                emit(Effect::WithdrawPrompt);
                emit(Effect::EndAttempt(Outcome::Unknown));
            }
            500.. => {
                emit(Effect::DistrustPrefixes);
                emit(Effect::WithdrawPrompt);
                emit(Effect::FailAttempt(status));
                emit(Effect::CheckEngine);
            }
        }
    }

    fn progressed<'a>(&mut self, emit: &mut impl FnMut(Effect<'a>)) {
        match self.state {
            State::AwaitingStream => self.state = State::AwaitingAnswer,
            State::AwaitingToken(status) => {
                self.state = State::Answering(status);
                if status == 200 {
                    emit(Effect::NoteFirstToken);
                }
            }
            State::AwaitingAnswer | State::Answering(_) | State::Ended => {}
        }

        self.prompt_computed(emit);
    }

    fn prompt_computed<'a>(&mut self, emit: &mut impl FnMut(Effect<'a>)) {
        emit(Effect::ConfirmPrefix);
        emit(Effect::EndPrefill);

        if self.state.status().is_none_or(|status| status < 300) {
            if mem::take(&mut self.names_rank) {
                emit(Effect::AcceptRank);
            }
            emit(Effect::AttemptProgressed);
        }
    }

    fn finished<'a>(&mut self, end: End, usage: Option<Usage>, emit: &mut impl FnMut(Effect<'a>)) {
        if end == End::Complete {
            // A stream that ends without a token does not show that the prompt was computed.
            if !self.state.awaits_token() {
                self.prompt_computed(emit);
            }
            if self.state.status().is_some_and(|status| status < 300) {
                emit(Effect::AnswerEnded { is_whole: true });
            }
        }

        if let Some(fault) = self
            .state
            .status()
            .and_then(|status| end.fault_behind(status))
        {
            failed_midway(fault, emit);
        }
        emit(Effect::EndAttempt(Outcome::Abandoned));

        let ending = self.end(end, usage);
        emit(Effect::Count(ending));
        emit(Effect::Report(ending));
    }

    fn has_only_head(&self) -> bool {
        self.is_stream_open && self.state.status().is_none()
    }

    fn finished_behind_head<'a>(&mut self, end: End, emit: &mut impl FnMut(Effect<'a>)) {
        self.state = State::AwaitingToken(200);
        self.finished(end, None, emit);
    }

    fn end(&mut self, end: End, usage: Option<Usage>) -> RequestEnding {
        let status = self.state.status();
        self.state = State::Ended;
        RequestEnding { end, status, usage }
    }
}

fn failed_midway<'a>(fault: ResponseFault, emit: &mut impl FnMut(Effect<'a>)) {
    emit(Effect::NoteFailure(fault.kind()));

    match fault {
        // Status 503 means that the engine has shed the request. The monitor's queries judge silence.
        ResponseFault::Error(..500 | 503) | ResponseFault::Silent | ResponseFault::Refused(_) => {
            return;
        }
        ResponseFault::Error(_) => emit(Effect::AnswerHadError),
        ResponseFault::BrokenOff => emit(Effect::AnswerEnded { is_whole: false }),
    }
    emit(Effect::CheckEngine);
}

#[cfg(test)]
mod tests;
