//! The prefix index under concurrent readers, and its memory.

mod concurrent;
mod memory;
