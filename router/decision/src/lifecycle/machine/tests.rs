use common_openai::ResponseFault;

use super::RequestEvent::*;
use super::State::*;
use super::*;

fn engine(address: &str) -> Arc<Engine> {
    Engine::at(address.parse().unwrap())
}

fn name(effect: Effect<'_>) -> String {
    match effect {
        Effect::MoveTo(engine) => format!("MoveTo({engine})"),
        Effect::AnswerEnded { is_whole } => format!("AnswerEnded({is_whole})"),
        Effect::Count(_) => "Count".to_owned(),
        Effect::Report(ending) => format!("Report({:?},{:?})", ending.end, ending.status),
        other => format!("{other:?}"),
    }
}

fn effects(machine: &mut Machine, event: RequestEvent<'_>) -> String {
    let mut names = Vec::new();
    machine.on(event, &mut |effect| names.push(name(effect)));
    names.join(" ")
}

#[test]
fn each_event_of_a_response_has_its_state_and_its_effects() {
    let complete = Finished(End::Complete, None);
    let cancelled = Finished(End::Cancelled, None);
    let failed = |fault| Finished(End::Failed(fault), None);
    #[rustfmt::skip]
    let table = [
        (AwaitingStream, Responded(200), AwaitingToken(200), "NoteResponse"),
        (AwaitingAnswer, Responded(200), Answering(200), "NoteResponse EndAttempt(Served)"),
        (AwaitingAnswer, Responded(307), Answering(307), "NoteResponse"),
        (AwaitingAnswer, Responded(404), Answering(404), "NoteResponse WithdrawPrompt EndAttempt(Unknown)"),
        (AwaitingAnswer, Responded(429), Answering(429), "NoteResponse DistrustPrefixes WithdrawPrompt EndAttempt(Busy)"),
        (AwaitingToken(200), Responded(500), AwaitingToken(500), "NoteResponse DistrustPrefixes WithdrawPrompt FailAttempt(500) CheckEngine"),

        (AwaitingToken(200), Progressed, Answering(200), "NoteFirstToken ConfirmPrefix EndPrefill AttemptProgressed"),
        (Answering(200), Progressed, Answering(200), "ConfirmPrefix EndPrefill AttemptProgressed"),
        (AwaitingStream, Progressed, AwaitingAnswer, "ConfirmPrefix EndPrefill AttemptProgressed"),
        (AwaitingToken(500), Progressed, Answering(500), "ConfirmPrefix EndPrefill"),
        (AwaitingAnswer, Failed(RefusedKind::EngineSilent), AwaitingAnswer, "NoteFailure(EngineSilent)"),

        (AwaitingToken(200), PromptComputed, AwaitingToken(200), "ConfirmPrefix EndPrefill AttemptProgressed"),
        (AwaitingStream, PrefixAssumed, AwaitingStream, "ConfirmPrefix EndPrefill"),
        (AwaitingStream, ResponseHidden, AwaitingStream, "ConfirmPrefix CountUntilSampled"),
        (AwaitingToken(200), BodyHidden, AwaitingToken(200), "EndPrefill NoteStreamWithoutToken"),
        (Answering(200), BodyHidden, Answering(200), "EndPrefill"),
        (Answering(404), ModelMayBeMissing, Answering(404), "CheckEngine"),

        (Answering(200), complete, Ended, "ConfirmPrefix EndPrefill AttemptProgressed AnswerEnded(true) EndAttempt(Abandoned) Count Report(Complete,Some(200))"),
        (AwaitingToken(200), complete, Ended, "AnswerEnded(true) EndAttempt(Abandoned) Count Report(Complete,Some(200))"),
        (AwaitingToken(500), complete, Ended, "EndAttempt(Abandoned) Count Report(Complete,Some(500))"),
        (Answering(200), cancelled, Ended, "EndAttempt(Abandoned) Count Report(Cancelled,Some(200))"),
        (Answering(200), failed(ResponseFault::BrokenOff), Ended, "NoteFailure(EngineFailed) AnswerEnded(false) CheckEngine EndAttempt(Abandoned) Count Report(Failed(BrokenOff),Some(200))"),
        (Answering(200), failed(ResponseFault::Error(500)), Ended, "NoteFailure(EngineFailed) AnswerHadError CheckEngine EndAttempt(Abandoned) Count Report(Failed(Error(500)),Some(200))"),
        (Answering(200), failed(ResponseFault::Error(503)), Ended, "NoteFailure(EngineFailed) EndAttempt(Abandoned) Count Report(Failed(Error(503)),Some(200))"),
        (Answering(200), failed(ResponseFault::Silent), Ended, "NoteFailure(EngineSilent) EndAttempt(Abandoned) Count Report(Failed(Silent),Some(200))"),
        (AwaitingToken(400), failed(ResponseFault::Error(400)), Ended, "EndAttempt(Abandoned) Count Report(Failed(Error(400)),Some(400))"),
        (AwaitingStream, Abandoned, Ended, "EndAttempt(Abandoned) Report(Cancelled,None)"),
        (AwaitingToken(200), Unobserved(Outcome::Unknown), Ended, "EndAttempt(Unknown)"),
        (Ended, Abandoned, Ended, ""),
        (Ended, Progressed, Ended, ""),
    ];

    for (row, (before, event, after, expected)) in table.into_iter().enumerate() {
        let mut machine = Machine::new(engine("10.0.0.1:1").id, false, false);
        machine.state = before;

        assert_eq!(effects(&mut machine, event), expected, "row {row}");
        assert_eq!(machine.state, after, "row {row}");
    }
}

#[test]
fn a_request_keeps_its_rank_only_at_the_first_choice() {
    let first = engine("10.0.0.1:1");
    let other = engine("10.0.0.2:1");
    let sending = |engine, names_rank| Sending { engine, names_rank };
    // The event, whether the rank is still to be proven after it, and its effects.
    #[rustfmt::skip]
    let table = [
        (sending(&first, true), true, "EnsureAttempt"),
        (sending(&first, false), false, "MoveTo(10.0.0.1:1) ForgetRankPrediction EnsureAttempt"),
        (sending(&other, false), false, "MoveTo(10.0.0.2:1) ForgetRankPrediction ForgetOptionalPrefill EnsureAttempt"),
        (Forwarded(&first), true, ""),
        (Forwarded(&other), false, "MoveTo(10.0.0.2:1) ForgetRankPrediction EnsureAttempt"),
        (AnsweredBy(&first), true, ""),
        (AnsweredBy(&other), false, "MoveTo(10.0.0.2:1) ForgetRankPrediction ForgetOptionalPrefill"),
        (TransferDropped, true, "ForgetTransfer"),
        (NewAttempt(None), true, "ReplaceAttempt(None)"),
        (RankOptional, false, ""),
        (Progressed, false, "ConfirmPrefix EndPrefill AcceptRank AttemptProgressed"),
    ];

    for (row, (event, names_rank, expected)) in table.into_iter().enumerate() {
        let mut machine = Machine::new(first.id, false, true);
        assert_eq!(effects(&mut machine, event), expected, "row {row}");

        let on_refusal = if names_rank { "RankMayBeRefused" } else { "" };
        assert_eq!(
            effects(&mut machine, RankMayBeRefused),
            on_refusal,
            "row {row}"
        );
    }
}
