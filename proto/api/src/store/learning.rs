//! A publisher's recovery from missed events, to the wire and back.

use proto_model::{Learning, LearningPhase, Medium, MediumSet};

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

pub(super) fn sweeping_to_wire(learning: Option<Learning>) -> Vec<i32> {
    let is_swept =
        |medium: &Medium| learning.is_some_and(|learning| learning.sweeping.contains(*medium));
    let swept = Medium::ALL.into_iter().filter(is_swept);
    swept
        .map(|medium| v1::Medium::from(medium).into())
        .collect()
}

pub(super) fn from_wire(
    wire: v1::LearningInfo,
    sweeping: &[i32],
) -> Result<Learning, InvalidResponse> {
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

    let is_swept = |medium: &Medium| sweeping.contains(&v1::Medium::from(*medium).into());
    Ok(Learning {
        phase,
        has_proven_hashes: wire.hashes_proven,
        sweeping: Medium::ALL
            .into_iter()
            .filter(is_swept)
            .fold(MediumSet::EMPTY, MediumSet::with),
    })
}
