//! Detects forwarding loops among gateways. Each gateway adds its id to a header of the request, and refuses a
//! request that has this id already.

use common_openai::{Refused, RefusedKind};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use pool_monitor::{Engines, GatewayChain, LoopError};
use quick_cache::sync::Cache;

/// `NUMBER;GATEWAYS`: a random number of the request, and the [`GatewayChain`] that it has passed. Clients
/// may repeat a request id, so that cannot stand in for the number.
pub(crate) const VIA_HEADER: HeaderName = HeaderName::from_static("x-kvatlas-via");

const DEAD_ENDS_MAX: usize = 4_096;

pub(crate) struct LoopGuard {
    /// The numbers of requests that have found only a loop behind this gateway. Every gateway tries several
    /// endpoints, so a request would otherwise pass the replicas of a loop in every order.
    dead_ends: Cache<u64, ()>,
}

/// A request's way so far, with this gateway.
pub(crate) struct VisitedGateways {
    number: u64,
    gateways: GatewayChain,
}

impl Default for LoopGuard {
    fn default() -> Self {
        Self {
            dead_ends: Cache::new(DEAD_ENDS_MAX),
        }
    }
}

impl LoopGuard {
    pub(crate) fn admit(
        &self,
        headers: &HeaderMap,
        engines: &Engines,
    ) -> Result<VisitedGateways, Refused> {
        let (number, passed) = match read_via(headers) {
            Some((number, _)) if self.dead_ends.contains_key(&number) => {
                return Err(refusal(LoopError::Returned));
            }
            Some(via) => via,
            None => (rand::random(), GatewayChain::default()),
        };

        let gateways = engines.join_chain(passed).map_err(refusal)?;
        Ok(VisitedGateways { number, gateways })
    }

    /// Takes the status with which the request's attempts have ended.
    pub(crate) fn note_answer(&self, via: &VisitedGateways, status: StatusCode) {
        if status == StatusCode::LOOP_DETECTED {
            self.dead_ends.insert(via.number, ());
        }
    }
}

impl VisitedGateways {
    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        let text = format!("{:x};{}", self.number, self.gateways);
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            headers.insert(VIA_HEADER, value);
        }
    }
}

fn read_via(headers: &HeaderMap) -> Option<(u64, GatewayChain)> {
    let (number, gateways) = headers.get(VIA_HEADER)?.to_str().ok()?.split_once(';')?;
    let number = u64::from_str_radix(number, 16).ok()?;
    Some((number, GatewayChain::read(gateways)))
}

fn refusal(error: LoopError) -> Refused {
    let message = format!(
        "this request {error}: gateways list each other in a circle, so remove the endpoint that leads \
         back, or make it a peer"
    );
    Refused::new(RefusedKind::LoopDetected, message)
}
