//! Against real HTTP servers, kind and hostile.

mod abilities;
mod engine;
mod findings;
mod health;
mod hostile;
mod nodes;
mod pace;
mod paths;
mod polls;
mod pools;
mod reach;
mod recordings;
mod relist;
mod sharing;
mod texts;
mod waking;
