//! Holders with equal matches, for a caller that draws only a few of thousands.

use proto_model::Holder;

use crate::lanes;
use crate::shared::Core;

/// Up to 48 holders, which are looked up only when they are drawn.
#[derive(Debug, Clone, Copy)]
pub struct TiedHolders(Members);

#[derive(Debug, Clone, Copy)]
enum Members {
    One(Option<Holder>),
    Slots { span: u32, bits: u64 },
}

impl TiedHolders {
    pub fn one(holder: Holder) -> Self {
        Self(Members::One(Some(holder)))
    }

    pub(crate) fn in_slots(span: u32, bits: u64) -> Self {
        Self(Members::Slots { span, bits })
    }

    /// Includes holders that have ended.
    #[inline]
    pub fn len(&self) -> usize {
        match self.0 {
            Members::One(holder) => usize::from(holder.is_some()),
            Members::Slots { bits, .. } => bits.count_ones() as usize,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn take(&mut self, position: usize, core: &Core) -> Option<Holder> {
        match &mut self.0 {
            Members::One(holder) => holder.take_if(|_| position == 0),
            Members::Slots { span, bits } => {
                let slot = lanes::slots(*span, *bits).nth(position)?;
                let (_, bit) = lanes::locate(slot);
                *bits &= !bit;
                core.holder(slot)
            }
        }
    }
}
