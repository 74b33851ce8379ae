//! What vLLM hashes by default: protocol 5 of Python's pickle, in one frame.

use super::hash::Lora;

const MEMOIZE: u8 = 0x94;

pub(super) fn seed(seed: &str) -> Vec<u8> {
    let mut out = Vec::new();
    text(&mut out, seed);
    framed(&out)
}

/// The tuple of a block's parent, its tokens and its extra keys.
pub(super) fn block(
    parent: &[u8; 32],
    tokens: &[u32],
    lora: Option<&Lora>,
    salt: Option<&str>,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(64 + tokens.len() * 5);
    out.extend_from_slice(&[b'C', 32]);
    out.extend_from_slice(parent);
    out.push(MEMOIZE);

    if tokens.len() > 3 {
        out.push(b'(');
    }
    for token in tokens {
        match token.to_le_bytes() {
            [a, 0, 0, 0] => out.extend_from_slice(&[b'K', a]),
            [a, b, 0, 0] => out.extend_from_slice(&[b'M', a, b]),
            [a, b, c, d @ 0..0x80] => out.extend_from_slice(&[b'J', a, b, c, d]),
            [a, b, c, d] => out.extend_from_slice(&[0x8a, 5, a, b, c, d, 0]),
        }
    }
    end_tuple(&mut out, tokens.len());

    if let Some(lora) = lora {
        extra_key(&mut out, &["lora", &lora.name, &lora.path]);
    }
    if let Some(salt) = salt {
        extra_key(&mut out, &["cache_salt", salt]);
    }
    match usize::from(lora.is_some()) + usize::from(salt.is_some()) {
        0 => out.push(b'N'),
        count => end_tuple(&mut out, count),
    }

    end_tuple(&mut out, 3);
    framed(&out)
}

fn extra_key(out: &mut Vec<u8>, parts: &[&str]) {
    for part in parts {
        text(out, part);
    }
    end_tuple(out, parts.len());
}

fn end_tuple(out: &mut Vec<u8>, length: usize) {
    let opcode = match length {
        1 => 0x85,
        2 => 0x86,
        3 => 0x87,
        _ => b't',
    };
    out.extend_from_slice(&[opcode, MEMOIZE]);
}

fn text(out: &mut Vec<u8>, text: &str) {
    match (text.len() as u32).to_le_bytes() {
        [length, 0, 0, 0] => out.extend_from_slice(&[0x8c, length]),
        [a, b, c, d] => out.extend_from_slice(&[b'X', a, b, c, d]),
    }
    out.extend_from_slice(text.as_bytes());
    out.push(MEMOIZE);
}

fn framed(value: &[u8]) -> Vec<u8> {
    let length = (value.len() as u64 + 1).to_le_bytes();
    let parts: [&[u8]; 4] = [&[0x80, 5, 0x95], &length, value, b"."];
    parts.concat()
}
