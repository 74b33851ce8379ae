//! Where a request has been, as the network and the engines have seen it.

use std::fmt;
use std::time::Duration;

use super::scenario::{EngineSpec, PickerId, Request};

#[derive(Clone)]
pub(super) struct Trace {
    pub(super) request: Request,
    /// When it was passed on to a peer, and to which of its pickers.
    pub(super) crossings: Vec<(Duration, PickerId)>,
    pub(super) reached: Option<(Duration, EngineSpec)>,
    pub(super) ended_at: Duration,
    pub(super) status: Option<u16>,
}

impl Trace {
    pub(super) fn new(request: Request) -> Self {
        Self {
            request,
            crossings: Vec::new(),
            reached: None,
            ended_at: Duration::MAX,
            status: None,
        }
    }

    /// When its first picker sent it to a peer or an engine.
    pub(super) fn admitted_at(&self) -> Option<Duration> {
        let crossed_at = self.crossings.first().map(|(time, _)| *time);
        crossed_at.or_else(|| self.reached.map(|(time, _)| time))
    }

    /// When it reached an engine, or was refused.
    pub(super) fn waited_until(&self) -> Duration {
        self.reached.map_or(self.ended_at, |(time, _)| time)
    }

    /// The last picker that it has come to by this time.
    pub(super) fn picker_at(&self, time: Duration) -> PickerId {
        let crossed = self
            .crossings
            .iter()
            .rfind(|(crossed_at, _)| *crossed_at <= time);
        crossed.map_or(self.request.picker, |(_, picker)| *picker)
    }

    pub(super) fn waits_at(&self, picker: PickerId, time: Duration) -> bool {
        (self.request.sent_at..self.waited_until()).contains(&time)
            && self.picker_at(time) == picker
    }

    pub(super) fn engine_at(&self, time: Duration) -> Option<EngineSpec> {
        let (reached_at, engine) = self.reached?;
        (reached_at..self.ended_at)
            .contains(&time)
            .then_some(engine)
    }

    pub(super) fn is_at(&self, engine: &EngineSpec, time: Duration) -> bool {
        self.engine_at(time)
            .is_some_and(|own| own.address == engine.address)
    }

    /// A peer has refused it, and an engine of its own cluster has served it.
    pub(super) fn has_fallen_back(&self) -> bool {
        let is_at_home =
            |(_, engine): (_, EngineSpec)| engine.cluster == self.request.picker.cluster;
        !self.crossings.is_empty() && self.reached.is_some_and(is_at_home)
    }

    /// The picker that has sent it to its engine.
    pub(super) fn serving_picker(&self) -> PickerId {
        if self.has_fallen_back() {
            self.request.picker
        } else {
            self.picker_at(self.ended_at)
        }
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Request {
            tenant,
            picker,
            model,
            sent_at,
            ..
        } = self.request;
        write!(f, "tenant {}, {model} model", tenant.id)?;

        for (time, picker) in [(sent_at, picker)].iter().chain(&self.crossings) {
            write!(
                f,
                ", picker {}.{} at {time:?}",
                picker.cluster, picker.index
            )?;
        }
        if let Some((time, engine)) = self.reached {
            write!(f, ", {} at {time:?}", engine.address)?;
        }
        write!(f, ", status {:?} at {:?}", self.status, self.ended_at)
    }
}
