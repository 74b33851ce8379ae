//! The messages of chats, made of the paragraphs of this project's manual.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs");

pub(crate) struct ChatTextGenerator {
    paragraphs: Vec<String>,
    first_turn_bytes: usize,
}

impl ChatTextGenerator {
    pub(crate) fn read(first_turn_bytes: usize) -> Result<Self> {
        let mut paragraphs = Vec::new();
        add_paragraphs(Path::new(MANUAL), &mut paragraphs)
            .with_context(|| format!("read {MANUAL}"))?;
        ensure!(!paragraphs.is_empty(), "{MANUAL} has no pages");

        paragraphs.sort();
        Ok(Self {
            paragraphs,
            first_turn_bytes,
        })
    }

    /// A quarter of the first turn is a system prompt that all chats share.
    pub(crate) fn add_turn(&self, messages: &mut Vec<String>, random: &mut SmallRng) {
        let bytes = self.first_turn_bytes;
        if messages.is_empty() {
            messages.push(self.message("system", bytes / 4, &mut SmallRng::seed_from_u64(0)));
            messages.push(self.message("user", bytes * 3 / 4, random));
        } else {
            messages.push(self.message("assistant", bytes / 20, random));
            messages.push(self.message("user", bytes / 20, random));
        }
    }

    /// It begins as no other does.
    fn message(&self, role: &str, bytes: usize, random: &mut SmallRng) -> String {
        let mut text = format!("{:x}", random.random::<u64>());
        while text.len() < bytes {
            text.push_str("\n\n");
            text.push_str(&self.paragraphs[random.random_range(0..self.paragraphs.len())]);
        }

        while text.len() > bytes {
            text.pop();
        }
        json!({"role": role, "content": text}).to_string()
    }
}

fn add_paragraphs(folder: &Path, paragraphs: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            add_paragraphs(&path, paragraphs)?;
        } else if path.extension() == Some("md".as_ref()) {
            paragraphs.extend(fs::read_to_string(path)?.split("\n\n").map(str::to_owned));
        }
    }
    Ok(())
}
