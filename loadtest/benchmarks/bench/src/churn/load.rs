//! The load that a run has achieved, which on a saturated machine is less than was asked for.

use std::time::Duration;

use crate::Report;

#[derive(Default)]
pub(super) struct AchievedLoad {
    pub(super) block_events: u64,
    pub(super) messages: u64,
    /// Answered `Score` calls with chats.
    pub(super) chats: u64,
    /// Of any `Score` call.
    pub(super) failures: Vec<anyhow::Error>,
}

impl AchievedLoad {
    pub(super) fn add(&mut self, other: Self) {
        self.block_events += other.block_events;
        self.messages += other.messages;
        self.chats += other.chats;
        self.failures.extend(other.failures);
    }

    /// `generator_seconds` is the CPU time of this process.
    pub(super) fn report(&self, time: Duration, generator_seconds: f64) -> Report {
        let rate = |count: u64| format!("{:.0}", count as f64 / time.as_secs_f64());

        let columns = [
            "block events/s",
            "messages/s",
            "chats/s",
            "failed calls",
            "generator's cores",
        ];
        let mut report = Report::new("Achieved load, with the events of the chats", &columns);
        report.row([
            rate(self.block_events),
            rate(self.messages),
            rate(self.chats),
            self.failures.len().to_string(),
            format!("{:.3}", generator_seconds / time.as_secs_f64()),
        ]);

        if let Some(error) = self.failures.first() {
            report.finding(format!("a Score call failed: {error:#}"));
        }
        report
    }
}
