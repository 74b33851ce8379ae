//! Seeded chats of any size, each costly in its own way.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

/// Makes a chat whose size is in proportion to the number.
pub(super) type Generator = fn(&mut SmallRng, usize) -> Value;

/// Chats that users send.
pub(super) const USUAL: [(&str, Generator); 5] = [
    ("agent", agent),
    ("document", document),
    ("one word", one_word),
    ("spaces", spaces),
    ("wide schema", wide_schema),
];

/// Chats that a template or the parser would inflate.
pub(super) const INFLATING: [(&str, Generator); 7] = [
    ("nested lists", nested_lists),
    ("nested arguments", nested_arguments),
    ("small numbers", small_numbers),
    ("deep schema", deep_schema),
    ("repeated name", repeated_name),
    ("not numbers", not_numbers),
    ("picture beside lists", picture_beside_lists),
];

pub(super) fn draw(generator: Generator, seed: u64, size: usize) -> Vec<u8> {
    let chat = generator(&mut SmallRng::seed_from_u64(seed), size);
    chat.to_string().into_bytes()
}

fn words(random: &mut SmallRng, count: usize, separator: &str) -> String {
    const WORDS: [&str; 8] = ["the", "cache", "holds", "what", "was", "read", "ing", "er"];
    let words = (0..count).map(|_| *WORDS.choose(random).unwrap());
    words.collect::<Vec<_>>().join(separator)
}

fn question(text: String) -> Value {
    json!({"messages": [{"role": "user", "content": text}]})
}

fn with_schema(schema: Value) -> Value {
    let mut chat = question("hi".to_owned());
    chat["tools"] = json!([{"type": "function", "function": {"name": "f", "parameters": schema}}]);
    chat
}

fn call(id: usize, name: &str, arguments: String) -> Value {
    let function = json!({"name": name, "arguments": arguments});
    let call = json!({"id": id.to_string(), "type": "function", "function": function});
    json!({"role": "assistant", "content": "", "tool_calls": [call]})
}

fn result(id: usize, text: String) -> Value {
    json!({"role": "tool", "tool_call_id": id.to_string(), "content": text})
}

fn nested(depth: usize) -> Value {
    (0..depth).fold(json!([]), |inner, _| json!([inner]))
}

fn agent(random: &mut SmallRng, size: usize) -> Value {
    let mut messages = vec![json!({"role": "user", "content": words(random, 20, " ")})];
    for id in 0..size {
        let arguments = json!({"path": words(random, 4, "/")});
        messages.push(call(id, "read", arguments.to_string()));
        messages.push(result(id, words(random, 30, " ")));
    }
    json!({"messages": messages})
}

fn document(random: &mut SmallRng, size: usize) -> Value {
    question(words(random, 100 * size, " "))
}

fn one_word(random: &mut SmallRng, size: usize) -> Value {
    question(words(random, 100 * size, ""))
}

fn spaces(random: &mut SmallRng, size: usize) -> Value {
    question(words(random, 2, &" ".repeat(200 * size)))
}

fn wide_schema(random: &mut SmallRng, size: usize) -> Value {
    let names: Vec<_> = (0..10 * size)
        .map(|number| format!("{}_{number:05}", words(random, 2, "_")))
        .collect();
    let property = |name: &String| (name.clone(), json!({"type": "string"}));
    let properties: Map<_, _> = names.iter().map(property).collect();
    with_schema(json!({"type": "object", "required": names, "properties": properties}))
}

fn nested_lists(random: &mut SmallRng, size: usize) -> Value {
    let list = nested(random.random_range(1..60));
    with_schema(json!({"enum": vec![list; 10 * size]}))
}

fn nested_arguments(random: &mut SmallRng, size: usize) -> Value {
    let arguments = json!({"rows": vec![nested(random.random_range(10..60)); 5]});
    let calls = (0..size).map(|id| call(id, "f", arguments.to_string()));
    json!({"messages": calls.collect::<Vec<_>>()})
}

fn small_numbers(random: &mut SmallRng, size: usize) -> Value {
    let limit = 10_u32.pow(random.random_range(1..5));
    let numbers: Vec<_> = (0..100 * size)
        .map(|_| random.random_range(0..limit))
        .collect();
    with_schema(json!({"enum": numbers}))
}

/// Python reads `NaN`, which becomes an object here.
fn not_numbers(_: &mut SmallRng, size: usize) -> Value {
    let arguments = format!("[{}0]", "NaN,".repeat(100 * size));
    json!({"messages": [call(0, "f", arguments)]})
}

/// Nearly as dense as is allowed. A picture makes two renderings.
fn picture_beside_lists(_: &mut SmallRng, size: usize) -> Value {
    let mut chat = with_schema(json!({"enum": vec![nested(20); 2 * size], "default": 1e19}));
    chat["messages"][0]["content"] = json!([{"type": "image_url", "image_url": {"url": "a"}}]);
    chat["user"] = "a".repeat(290 * size).into();
    chat
}

/// Templates indent each of the innermost properties by its depth.
fn deep_schema(random: &mut SmallRng, size: usize) -> Value {
    let properties: Map<_, _> = (0..20 * size)
        .map(|n| (format!("p{n}"), json!({})))
        .collect();
    let object = |properties: Value| json!({"type": "object", "properties": properties});

    let depths = 0..random.random_range(30..55);
    with_schema(depths.fold(object(properties.into()), |inner, _| {
        object(json!({"a": inner}))
    }))
}

/// Some formats name a call's function again in each of its results.
fn repeated_name(random: &mut SmallRng, size: usize) -> Value {
    let mut messages = vec![call(0, &words(random, 20 * size, "_"), "{}".to_owned())];
    messages.extend((0..size).map(|_| result(0, String::new())));
    json!({"messages": messages})
}
