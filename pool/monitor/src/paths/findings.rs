//! Describes failing KV transfers, KV connectors and peers' models for the log and `kvatlas doctor`.

use std::sync::atomic::Ordering::Relaxed;

use common_engine::{EngineKind, KvConnector};
use common_server::finding::{Finding, FindingKind, Level};

use super::evidence::{BlamedPathPart, PartVerdict};
use super::{PathFault, TransferKind};
use crate::{Engine, EngineId, Engines, PoolSnapshot};

const USE_NIXL: &str = "start the prefill and decode engines with NixlConnector";

impl Engines {
    /// Each finding with the name of what it is about.
    pub(crate) fn path_findings(&self, snapshot: &PoolSnapshot) -> Vec<(String, Finding)> {
        let verdicts = self.shared.paths.evidence.lock().verdicts();
        let of_paths = verdicts
            .iter()
            .filter_map(|verdict| of_verdict(verdict, snapshot));

        // A sidecar may know the fields of other connectors.
        if !self.shared.connector_probes.is_in_use.load(Relaxed) {
            return of_paths.collect();
        }

        let of_connectors = snapshot
            .prefill
            .iter()
            .filter_map(|engine| Some((engine.endpoint.name.clone(), of_connector(engine)?)));
        let of_decode_engines = snapshot.engines.iter().filter_map(|engine| {
            Some((
                engine.endpoint.name.clone(),
                missing_connector(engine, snapshot)?,
            ))
        });

        of_paths
            .chain(of_connectors)
            .chain(of_decode_engines)
            .collect()
    }
}

/// `None` if an engine has left the pool.
fn of_verdict(
    verdict: &PartVerdict<EngineId>,
    snapshot: &PoolSnapshot,
) -> Option<(String, Finding)> {
    let name_of = |engine| Some(snapshot.get(engine)?.endpoint.name.as_str());

    let (kind, engine, way) = match verdict.part {
        BlamedPathPart::Pair { kind, from, to } => {
            let way = format!("from {} to {}", name_of(from)?, name_of(to)?);
            (kind, from, way)
        }
        BlamedPathPart::Sender(kind, from) => {
            let way = format!("from {} to several engines", name_of(from)?);
            (kind, from, way)
        }
        BlamedPathPart::Receiver(kind, to) => {
            let way = format!("from several engines to {}", name_of(to)?);
            (kind, to, way)
        }
        BlamedPathPart::PeerModel {
            ref peer,
            ref model,
        } => return Some((model.clone(), of_peer(verdict, peer, model))),
    };

    let transfers = match kind {
        TransferKind::Prefill => "KV transfers",
        TransferKind::Fetch => "P2P fetches",
    };
    let subject = match verdict.fault {
        PathFault::BringsNothing => format!("{transfers} that bring nothing"),
        PathFault::NoAnswer => format!("{transfers} that hang"),
        PathFault::Status(_) => format!("{transfers} that fail"),
    };
    let finding = Finding {
        level: Level::Warning,
        kind: FindingKind::KvTransferFailing,
        subject,
        seen: format!("{transfers} {way} {}", symptom(verdict)),
        expected: "transfers that bring the prompt's KV cache".to_owned(),
        fix: fix_for_transfers(kind, verdict.fault, snapshot.get(engine)?),
    };
    Some((way, finding))
}

fn fix_for_transfers(kind: TransferKind, fault: PathFault, engine: &Engine) -> String {
    let check = match kind {
        TransferKind::Fetch => {
            "they have the same version, tensor-parallel size and block size, and reach each other's \
             p2p port"
        }
        TransferKind::Prefill if fault == PathFault::BringsNothing => {
            return format!("{USE_NIXL}, or check the store that their connector shares");
        }
        TransferKind::Prefill if engine.kind() == Some(EngineKind::Sglang) => {
            "decode engines reach the prefill engine's bootstrap port"
        }
        TransferKind::Prefill => {
            "they have the same version and flags, and that decode engines reach the prefill engine's \
             VLLM_NIXL_SIDE_CHANNEL_HOST"
        }
    };
    format!("read both engines' logs, and check that {check}")
}

fn of_peer(verdict: &PartVerdict<EngineId>, peer: &str, model: &str) -> Finding {
    let fix = match verdict.fault {
        PathFault::Status(401) => {
            "check this peer's key_file, and gateway.engine_key in that cluster"
        }
        _ => "run `kvatlas doctor` in that cluster",
    };

    Finding {
        level: Level::Warning,
        kind: FindingKind::PeerRequestsFailing,
        subject: format!("models of peer {peer}"),
        seen: format!("requests for {model} {}", symptom(verdict)),
        expected: "responses for the models that it lists".to_owned(),
        fix: fix.to_owned(),
    }
}

fn symptom(verdict: &PartVerdict<EngineId>) -> String {
    let fault = match verdict.fault {
        PathFault::Status(status) => format!("fail with status {status}"),
        PathFault::NoAnswer => "get no response".to_owned(),
        PathFault::BringsNothing => "bring no tokens".to_owned(),
    };

    if verdict.is_avoided {
        format!("{fault}, so this path is avoided")
    } else {
        format!("{fault}, and no other path has served those requests")
    }
}

fn of_connector(engine: &Engine) -> Option<Finding> {
    let name = &engine.endpoint.name;
    let (cause, fix) = if let KvConnector::Incompatible(connector) = engine.connector() {
        let cause = format!("its {connector} needs other kv_transfer_params");
        (cause, USE_NIXL.to_owned())
    } else {
        let ended = engine.ended_by_probe()?.address;
        let cause = format!(
            "its connector is unknown, and the engine at {ended} ended at the first request for a KV transfer"
        );
        let fix = format!("{USE_NIXL}, or restart the gateway if that end had another cause");
        (cause, fix)
    };

    Some(Finding {
        level: Level::Error,
        kind: FindingKind::KvConnectorMismatch,
        subject: "KV connectors of prefill engines".to_owned(),
        seen: format!("{name} gets no prompts, because {cause}"),
        expected: "a connector that takes NIXL's kv_transfer_params".to_owned(),
        fix,
    })
}

/// A vLLM without a connector ignores `kv_transfer_params` and computes the prompt, so no request fails.
fn missing_connector(decode: &Engine, snapshot: &PoolSnapshot) -> Option<Finding> {
    let may_receive = decode.load()?.has_kv_store || decode.connector() == KvConnector::Nixl;
    if may_receive || decode.kind() != Some(EngineKind::Vllm) {
        return None;
    }

    // A prefill engine of the same version proves that NIXL would show in the metrics.
    let models = decode.models()?;
    let model = models.base_models().next()?;
    let prefill = snapshot.prefill.iter().find(|prefill| {
        prefill.connector() == KvConnector::Nixl
            && prefill.lists(&model.id) == Some(true)
            && prefill.has_version_of(decode)
    })?;

    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::KvConnectorMismatch,
        subject: "KV connectors of decode engines".to_owned(),
        seen: format!(
            "{} reports no NIXL connector, so it cannot read the KV cache of {} and computes prompts itself",
            decode.endpoint.name, prefill.endpoint.name
        ),
        expected: "the same connector at prefill and decode engines".to_owned(),
        fix: "start the decode engine with NixlConnector in --kv-transfer-config".to_owned(),
    })
}
