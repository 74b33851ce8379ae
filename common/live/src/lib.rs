//! Shares short-lived state between KVAtlas processes, over gRPC streams to the scorers. This state is
//! called the *live view*.
//!
//! Every process publishes a *status* for the dashboard and `kvatlas doctor`. Every picker also
//! publishes its routing state, such as its in-flight requests, so that several replicas route like
//! one. That state is the picker's *part* of the live view.
//!
//! ```text
//!  ingestor, store node ── status ─────────────────────▶ ┌────────┐
//!  picker ──────────────── status, decisions, its part ─▶ │ scorer │ ── the other parts ─▶ picker
//!                                                         └────────┘
//! ```
//!
//! | type | in | duty |
//! |---|---|---|
//! | [`LiveViewMember`] | every process | keeps a stream to each scorer, and publishes the process's status |
//! | [`LiveViewHub`] | every scorer | keeps the statuses, and passes envelopes from picker to picker |
//! | [`PickerUpdateExchange`] | every picker | gives each other picker its part, whole at first and then in numbered changes |
//!
//! A scorer also passes the store's drains on, together with each picker's report about them.
//!
//! Only its owner writes a part or a status, and sends it whole again after a break. A scorer therefore
//! holds nothing that would be lost with it, and scorers need no leader and no agreement.

mod addresses;
mod hub;
mod member;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use proto_api::v1;
use tonic::Status;

pub use addresses::{OwnOrPeerCluster, ScorerAddresses, ScorerChannel};
pub use hub::{DEPARTED_TTL, DrainStore, HubTraffic, KnownProcess, LiveViewHub, ProcessDeparture};
pub use member::{
    DrainUpdatesByScorer, LiveViewMember, PeerPickerEvent, PickerUpdateExchange, ReceivedUpdate,
    ScorerLinkState,
};

/// The largest message of a stream, in either direction.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// A side that has nothing to say sends an empty message after this time.
const HEARTBEAT: Duration = Duration::from_millis(400);

/// A stream that has been silent for this long is ended. So long do the requests of a picker count after
/// its machine has failed.
const SILENCE_MAX: Duration = Duration::from_millis(1_500);

/// A process's status, by the names of its sections. Only sections that have changed are sent.
pub type StatusSections = BTreeMap<String, Bytes>;

/// What a scorer sends to one process.
pub type ScorerStream = BoxStream<'static, Result<v1::ScorerMessage, Status>>;
