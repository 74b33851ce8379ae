//! The outcomes of a batch, to the wire and back.

use proto_model::{
    Cursor, HistoryId, Incarnation, Outcome, Refusal, Revision, SequenceGap, Timestamp,
};

use crate::{InvalidResponse, names, v1};

impl From<&Outcome> for v1::Outcome {
    fn from(outcome: &Outcome) -> Self {
        Self {
            applied: outcome.applied,
            duplicates: outcome.duplicates,
            stale: outcome.stale,
            restarted: outcome.restarted,
            gap: outcome.gap.map(|gap| v1::SequenceGap {
                expected: gap.expected,
                found: gap.found,
            }),
            refused: outcome
                .refused
                .map_or(0, |refused| v1::Refusal::from(refused).into()),
            cursor: outcome.cursor.map(Into::into),
        }
    }
}

impl From<Cursor> for v1::Cursor {
    fn from(cursor: Cursor) -> Self {
        Self {
            incarnation: cursor.incarnation.0,
            next: cursor.next,
            timestamp_us: cursor.timestamp.0,
            trust: v1::Trust::from(cursor.trust).into(),
        }
    }
}

impl v1::AppendResponse {
    /// A batch's revision, and one outcome per command.
    #[must_use]
    pub fn of(revision: Revision, history: Option<HistoryId>, outcomes: &[Outcome]) -> Self {
        Self {
            revision: revision.0,
            history: history.map(|history| history.0),
            outcomes: outcomes.iter().map(Into::into).collect(),
            leases: None,
        }
    }

    /// The revision and the outcomes of a batch that had `commands` commands.
    ///
    /// # Errors
    /// If the number of outcomes differs, or an outcome has an unknown value.
    pub fn read(self, commands: usize) -> Result<(Revision, Vec<Outcome>), InvalidResponse> {
        if self.outcomes.len() != commands {
            return Err(InvalidResponse::Outcomes {
                found: self.outcomes.len(),
                expected: commands,
            });
        }

        let outcomes = self
            .outcomes
            .into_iter()
            .map(Outcome::try_from)
            .collect::<Result<_, _>>()?;
        Ok((Revision(self.revision), outcomes))
    }
}

impl TryFrom<v1::Outcome> for Outcome {
    type Error = InvalidResponse;

    fn try_from(wire: v1::Outcome) -> Result<Self, Self::Error> {
        let refused = match wire.refused {
            0 => None,
            refused => Some(refusal(refused)?),
        };

        Ok(Self {
            applied: wire.applied,
            duplicates: wire.duplicates,
            stale: wire.stale,
            restarted: wire.restarted,
            gap: wire.gap.map(|gap| SequenceGap {
                expected: gap.expected,
                found: gap.found,
            }),
            refused,
            cursor: wire.cursor.map(cursor).transpose()?,
        })
    }
}

fn cursor(wire: v1::Cursor) -> Result<Cursor, InvalidResponse> {
    Ok(Cursor {
        incarnation: Incarnation(wire.incarnation),
        next: wire.next,
        timestamp: Timestamp(wire.timestamp_us),
        trust: names::trust(wire.trust)?,
    })
}

impl From<Refusal> for v1::Refusal {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::TooManyPublishers => Self::TooManyPublishers,
            Refusal::BadSpace => Self::BadSpace,
            Refusal::TooManyRoutes => Self::TooManyRoutes,
        }
    }
}

fn refusal(value: i32) -> Result<Refusal, names::UnknownEnumNumber> {
    use Refusal::{BadSpace, TooManyPublishers, TooManyRoutes};
    let values = [TooManyPublishers, BadSpace, TooManyRoutes];
    names::known::<_, v1::Refusal>("refused", value, &values)
}
