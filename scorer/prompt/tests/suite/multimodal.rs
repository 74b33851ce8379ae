//! A chat with a picture, a sound or a video gives the ids before the first of them.

use std::path::Path;

use scorer_prompt::{
    ChatRequest, Model, PromptError, RequestLimits, ServingSettings, TokenizedPrompt,
};
use serde_json::{Value, json};

/// Prints the placeholder that the engine's processor expects for an image.
const PARTS: &str = "{%- for m in messages %}<|im_start|>{{ m.role }}\n\
    {%- if m.content is string %}{{ m.content }}{% else %}{%- for part in m.content %}\
    {%- if part.type == 'text' %}{{ part.text }}{% else %}<|endoftext|>{% endif %}\
    {%- endfor %}{% endif %}<|im_end|>\n{% endfor %}";
const TEXT: &str =
    "{%- for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}";

fn model(template: &str) -> Model {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/vllm/model");
    let options = ServingSettings {
        chat_template: Some(template.to_owned()),
        ..ServingSettings::default()
    };
    Model::from_directory("m", &directory, options).unwrap()
}

fn chat(template: &str, body: &Value) -> Result<TokenizedPrompt, PromptError> {
    let body = body.to_string();
    model(template).chat(ChatRequest::parse(body.as_bytes(), &RequestLimits::default()).unwrap())
}

fn with_content(content: Value) -> Value {
    json!({"messages": [
        {"role": "system", "content": "You name the trees of the park."},
        {"role": "user", "content": content},
        {"role": "assistant", "content": "An elm."},
        {"role": "user", "content": "Are you sure?"},
    ]})
}

#[test]
fn token_ids_end_at_the_first_multimodal_part() {
    let text = |text: &str| json!({"type": "text", "text": text});

    for part in [
        json!({"type": "image_url", "image_url": {"url": "https://example.org/elm.png"}}),
        json!({"image_url": "https://example.org/elm.png"}),
        json!({"type": "input_audio", "input_audio": {"data": "", "format": "wav"}}),
        json!({"type": "video_url", "video_url": {"url": "x"}}),
        json!({"type": "prompt_embeds", "data": "AA=="}),
    ] {
        let content = json!([text("Which tree is this? "), part, text("Be brief.")]);
        let seen = chat(PARTS, &with_content(content.clone())).unwrap();
        assert!(seen.until_multimodal, "{part}");

        let before = "Which tree is this? ";
        let whole = chat(
            PARTS,
            &with_content(json!([text(before), text("<|endoftext|>")])),
        );
        let whole = whole.unwrap();
        assert!(!whole.until_multimodal);

        // The blank at the end may belong to the next word, so it is left out.
        assert!(whole.token_ids.starts_with(&seen.token_ids));
        let item_start = whole.token_ids.iter().position(|id| *id == 4093).unwrap();
        assert!(
            (item_start - 2..=item_start).contains(&seen.token_ids.len()),
            "{part}"
        );

        // A template that wants text gets the image before the message's text.
        let seen = chat(TEXT, &with_content(content)).unwrap();
        let empty = chat(TEXT, &with_content(json!(""))).unwrap();
        let roles = empty.token_ids.iter().enumerate();
        let second = roles.filter(|(_, id)| **id == 4094).nth(1).unwrap().0;
        assert_eq!(seen.token_ids, empty.token_ids[..second + 3]);
    }
}

#[test]
fn token_ids_end_where_multimodal_items_first_change_the_rendered_text() {
    let ahead = "{%- set ns = namespace(seen=false) %}{%- for m in messages %}\
        {%- if m.content is not string %}{%- for part in m.content %}\
        {%- if part.type == 'image' %}{%- set ns.seen = true %}{% endif %}{%- endfor %}{% endif %}\
        {%- endfor %}Rules: {{ 'see' if ns.seen else 'read' }}";
    let content = json!([{"type": "image_url", "image_url": {"url": "x"}}]);
    let seen = chat(ahead, &with_content(content)).unwrap();
    let whole = chat(ahead, &with_content(json!("text"))).unwrap();
    assert!(seen.until_multimodal && seen.token_ids.len() < whole.token_ids.len());
    assert!(whole.token_ids.starts_with(&seen.token_ids));
}

#[test]
fn a_multimodal_prompt_cannot_be_truncated() {
    let mut body = with_content(json!([{"type": "image_url", "image_url": {"url": "x"}}]));
    body["truncate_prompt_tokens"] = json!(8);
    assert_eq!(chat(PARTS, &body), Err(PromptError::TruncatedMultimodal));
}
