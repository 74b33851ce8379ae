//! Gets the decision for one request, and turns it into an answer and a ticket.

use common_openai::RefusedKind;
use common_server::failed_calls::{CallKind, note_counted};
use pool_monitor::Engine;
use proto_api::{Failure, v1};
use router_decision::{
    Decide, KvTransferPlan, P2pSource, Prefill, RANK_HEADER, RequestEvent, Routed, Subset,
    SubsetEntry, allowed, needs_prefill,
};
use tokio::sync::OwnedSemaphorePermit;

use crate::candidates::ResolvedCandidates;
use crate::prompt::PickPrompt;
use crate::tickets::{Ticket, TicketEndpoint};
use crate::{PICK_CHOICES, PickHandler};

/// Some JSON parsers round larger numbers.
const BOOTSTRAP_ROOM_LIMIT: u64 = 1 << 53;

/// A request that counts as in flight, but whose ticket has not been issued.
pub(crate) struct PlacedRequest {
    answer: v1::PickResponse,
    pub(crate) ticket: Ticket,
}

/// A decision, and how it came about.
struct PickDecision<'a> {
    request_id: String,
    routed: Routed,
    /// If the request follows the leader of its run: that leader's fallbacks.
    leaders_fallbacks: Option<&'a [TicketEndpoint]>,
}

impl PickHandler {
    /// A request with a `leader` goes to the leader's first endpoint, if that still takes it. One that finds
    /// no room in the caches is refused, unless it `may_be_held`.
    pub(crate) async fn place(
        &self,
        prompt: &PickPrompt,
        candidates: &ResolvedCandidates,
        leader: Option<&[TicketEndpoint]>,
        may_be_held: bool,
    ) -> Result<PlacedRequest, Failure> {
        let counted = |failure| self.counted(failure);
        self.check_regions(&prompt.clusters).map_err(counted)?;
        let permit = self.tickets.permit(prompt.is_trusted).map_err(counted)?;
        let request_id = prompt.request_id();

        if let Some([first, fallbacks @ ..]) = leader
            && let subset = self.followers_subset(&first.engine, candidates)
            && let Ok(routed) = self.decide(prompt, &request_id, subset, false).await
        {
            let decided = PickDecision {
                request_id,
                routed,
                leaders_fallbacks: Some(fallbacks),
            };
            return Ok(decided.into_placed(prompt, candidates, permit));
        }

        let routed = self
            .decide(prompt, &request_id, candidates.subset.clone(), may_be_held)
            .await?;
        let decided = PickDecision {
            request_id,
            routed,
            leaders_fallbacks: None,
        };
        Ok(decided.into_placed(prompt, candidates, permit))
    }

    /// Opens the ticket, whose TTL begins now.
    pub(crate) fn issue(
        &self,
        PlacedRequest { answer, ticket }: PlacedRequest,
    ) -> v1::PickResponse {
        let ticket = self.tickets.issue(ticket);
        v1::PickResponse { ticket, ..answer }
    }

    async fn decide(
        &self,
        prompt: &PickPrompt,
        request_id: &str,
        subset: Subset,
        may_be_held: bool,
    ) -> Result<Routed, Failure> {
        let snapshot = self.decider.engines().current();
        let timeout = self.decider.settings().serve.decision_timeout;
        let route = prompt.route(request_id.to_owned(), subset, &snapshot, timeout);
        let decided = if may_be_held {
            self.decider.decide(route).await
        } else {
            self.decider.decide_unheld(route).await
        };
        let mut routed = decided.inspect_err(|_| note_counted(CallKind::Pick))?;

        if let Err(failure) = self.check_model_is_here(&routed) {
            let refusal = RequestEvent::Failed(RefusedKind::UnknownModel);
            routed.observer.on(refusal);
            note_counted(CallKind::Pick);
            return Err(failure);
        }

        // Without a sidecar, a fallback that cannot compute a prompt would need a room of its own.
        if self.decider.settings().transfers_kv {
            let first = routed.endpoints[0].id;
            routed
                .endpoints
                .retain(|engine| engine.id == first || !needs_prefill(engine));
        }
        Ok(routed)
    }

    /// The leader's engine, and the prefill engines among the candidates if it cannot do without them.
    fn followers_subset(&self, leaders_engine: &Engine, candidates: &ResolvedCandidates) -> Subset {
        let mut entries = vec![subset_entry(leaders_engine)];
        if needs_prefill(leaders_engine) {
            let snapshot = self.decider.engines().current();
            for engine in allowed(&snapshot.prefill, &candidates.subset) {
                if engine.endpoint.only_prefills() {
                    entries.push(subset_entry(engine));
                }
            }
        }
        Subset::Only(entries)
    }
}

impl PickDecision<'_> {
    fn into_placed(
        self,
        prompt: &PickPrompt,
        candidates: &ResolvedCandidates,
        permit: OwnedSemaphorePermit,
    ) -> PlacedRequest {
        let mut routed = self.routed;
        let explanation = routed.observer.explanation();
        let prefill = take_needed_prefill(&mut routed);

        // Only the first choice has a rank.
        let rank_header = routed
            .set_headers
            .iter()
            .find(|(name, _)| *name == RANK_HEADER);
        let mut rank = rank_header.and_then(|(_, rank)| rank.parse().ok());

        let mut endpoints = Vec::with_capacity(PICK_CHOICES);
        for (index, engine) in routed.endpoints.into_iter().take(PICK_CHOICES).enumerate() {
            let picked = v1::PickedEndpoint {
                address: engine.to_string(),
                url: engine.endpoint.url.to_string(),
                candidate: candidates.name_of(&engine).to_owned(),
                rank: rank.take(),
                reusable_tokens: explanation.reusable_tokens.get(index).copied().unwrap_or(0),
            };
            endpoints.push(TicketEndpoint { engine, picked });
        }

        let mut reason = explanation.reason;
        if let Some(fallbacks) = self.leaders_fallbacks {
            let lacking = PICK_CHOICES - endpoints.len();
            endpoints.extend(fallbacks.iter().take(lacking).cloned());
            reason = "batch";
        }

        let headers = routed.set_headers.into_iter();
        let answer = v1::PickResponse {
            request_id: self.request_id,
            endpoints: endpoints
                .iter()
                .map(|endpoint| endpoint.picked.clone())
                .collect(),
            reason: reason.to_owned(),
            mode: explanation.mode.to_owned(),
            model: routed.engine_model.unwrap_or(routed.model),
            prompt_tokens: explanation.prompt_tokens,
            headers: headers
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            source: p2p_source(routed.transfers),
            prefill: prefill.as_ref().map(picked_prefill),
            unknown_candidates: candidates.unknown.clone(),
            ..Default::default()
        };
        let ticket = Ticket::new(routed.observer, endpoints, prefill, prompt.ttl, permit);
        PlacedRequest { answer, ticket }
    }
}

fn subset_entry(engine: &Engine) -> SubsetEntry {
    let address = engine.id.address;
    SubsetEntry {
        ip: address.ip(),
        port: Some(address.port()),
    }
}

/// The prefill engine to which the caller must send the request too. Other decode engines than SGLang
/// compute the prompt themselves.
fn take_needed_prefill(routed: &mut Routed) -> Option<Prefill> {
    if !needs_prefill(&routed.endpoints[0]) {
        return None;
    }
    let mut prefill = routed.transfers.take()?.prefill?;

    // The caller may send the request late, or not at all, which would look like a stalled engine.
    drop(prefill.attempt());
    Some(prefill)
}

fn picked_prefill(prefill: &Prefill) -> v1::PickPrefill {
    let bootstrap = prefill.bootstrap();
    v1::PickPrefill {
        address: prefill.engine.to_string(),
        url: prefill.engine.endpoint.url.to_string(),
        bootstrap_host: bootstrap.host.to_string(),
        bootstrap_port: bootstrap.port.into(),
        bootstrap_room: rand::random_range(1..BOOTSTRAP_ROOM_LIMIT),
        rank: bootstrap.rank,
    }
}

fn p2p_source(transfers: Option<Box<KvTransferPlan>>) -> Option<v1::PickSource> {
    let transfers = transfers?;
    // With a prefill engine the P2P source is that engine's, and may be the first endpoint itself.
    if transfers.prefill.is_some() {
        return None;
    }

    let source = transfers.source?;
    Some(v1::PickSource {
        address: source.engine.to_string(),
        tokens: source.tokens,
        kv_request_id: P2pSource::request_id(),
        remote_port: source.port.into(),
        remote_host: source.host,
    })
}
