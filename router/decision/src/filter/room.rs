//! How many more requests a destination takes, for flow control.

use std::sync::Arc;

use router_monitor::Engine;

use crate::Decider;
use crate::admit::flow_control::{Destination, Room};
use crate::filter::eligible::Need;
use crate::filter::eligible_sets::Group;
use crate::filter::shortlist::Shortlist;
use router_openai::RefusedKind;

/// The room of a large pool is counted up to here.
const ROOM_MAX: usize = 256;

impl Decider {
    /// In a large pool, room beyond `enough` requests may be left out.
    pub(crate) fn room(&self, to: &Destination, enough: usize) -> Room {
        let roster = self.engines.of_pool(to.pool);
        let need = Need {
            subset: &to.subset,
            model: &to.model,
            other_path: None,
        };
        let shortlist = Shortlist::new(self, need, None);
        let eligible = match self.with_peers(shortlist.engines(&roster), &roster, need, &to.reach) {
            Ok(eligible) => eligible,
            // An endpoint may still become ready.
            Err(refused) if roster.engines.is_empty() && refused.kind != RefusedKind::Forbidden => {
                return Room::NONE;
            }
            // The filter step refuses the request without a wait.
            Err(_) => return Room::UNLIMITED,
        };
        let set = shortlist.large_set();
        let (decode, prefill) = set.as_ref().map(|it| (&it.decode, &it.prefill)).unzip();
        self.room_with_peers(&eligible, &to.model, |own| {
            let prefill = self.room_at(&shortlist.prefill(&roster), prefill, enough);
            let mut own = self.room_at(own, decode, enough);
            own.requests = own.requests.min(prefill.requests);
            own
        })
    }

    /// The room of all eligible engines of a role. In a large group, `listed` are only some of them.
    fn room_at(&self, listed: &[&Arc<Engine>], group: Option<&Group>, enough: usize) -> Room {
        let Some(group) = group.filter(|group| group.is_large()) else {
            return Room::at(listed, &self.in_flight, &self.settings.policy);
        };
        let requests = group.room(enough.min(ROOM_MAX), |some| {
            let room = Room::at(
                &Vec::from_iter(some),
                &self.in_flight,
                &self.settings.policy,
            );
            // Without a limit, none of their loads is known.
            Some(room.requests).filter(|requests| *requests != Room::UNLIMITED.requests)
        });
        Room {
            endpoints: group.hash,
            requests: requests.unwrap_or(Room::UNLIMITED.requests),
        }
    }
}
