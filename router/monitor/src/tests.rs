//! Against real HTTP servers, kind and hostile.

mod abilities;
mod engine;
mod health;
mod hostile;
mod polls;
mod pools;
mod reach;
mod relist;
mod sharing;
mod texts;
mod waking;
