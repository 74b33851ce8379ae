//! A publisher's recovery from missed events, to the wire and back.

use proto_model::{Learning, LearningPhase};

use crate::{InvalidResponse, v1};

pub(super) fn to_wire(learning: Learning) -> v1::LearningInfo {
    let (phase, percent) = match learning.phase {
        LearningPhase::Checking { percent } => (v1::LearningPhase::Checking, percent),
        LearningPhase::Linking => (v1::LearningPhase::Linking, 100),
        LearningPhase::Done => (v1::LearningPhase::Done, 100),
    };

    v1::LearningInfo {
        phase: phase.into(),
        checked_percent: percent.into(),
        hashes_proven: learning.has_proven_hashes,
        ..v1::LearningInfo::default()
    }
}

pub(super) fn from_wire(wire: v1::LearningInfo) -> Result<Learning, InvalidResponse> {
    let phase = match wire.phase() {
        v1::LearningPhase::Checking => LearningPhase::Checking {
            percent: wire.checked_percent.min(99) as u8,
        },
        v1::LearningPhase::Linking => LearningPhase::Linking,
        v1::LearningPhase::Done => LearningPhase::Done,
        v1::LearningPhase::Unspecified => {
            return Err(InvalidResponse::Unknown {
                field: "phase",
                value: wire.phase,
            });
        }
    };

    Ok(Learning {
        phase,
        has_proven_hashes: wire.hashes_proven,
    })
}
