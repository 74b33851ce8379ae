//! Groups the holders that match a prompt equally well, so that a caller can draw a few of
//! thousands without listing them all.

use proto_model::Holder;

use crate::lanes;
use crate::shared::IndexRoot;

/// Up to 48 holders, which are looked up only when they are drawn.
#[derive(Debug, Clone, Copy)]
pub struct TiedHolders(TiedHolderSlots);

#[derive(Debug, Clone, Copy)]
enum TiedHolderSlots {
    One(Option<Holder>),
    Slots { span: u32, bits: u64 },
}

impl TiedHolders {
    pub fn one(holder: Holder) -> Self {
        Self(TiedHolderSlots::One(Some(holder)))
    }

    pub(crate) fn in_slots(span: u32, bits: u64) -> Self {
        Self(TiedHolderSlots::Slots { span, bits })
    }

    /// Includes holders that have ended.
    #[inline]
    pub fn len(&self) -> usize {
        match self.0 {
            TiedHolderSlots::One(holder) => usize::from(holder.is_some()),
            TiedHolderSlots::Slots { bits, .. } => bits.count_ones() as usize,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn take(&mut self, position: usize, root: &IndexRoot) -> Option<Holder> {
        match &mut self.0 {
            TiedHolderSlots::One(holder) => holder.take_if(|_| position == 0),
            TiedHolderSlots::Slots { span, bits } => {
                let slot = lanes::slots(*span, *bits).nth(position)?;
                let (_, bit) = lanes::locate(slot);
                *bits &= !bit;
                root.holder(slot)
            }
        }
    }
}
