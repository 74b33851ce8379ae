"""Random texts, and the tokens that an engine makes of a chat."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from random import Random

from tokenizers import Tokenizer

from loadtest.real_engines.outcome.pictures import Picture, read_picture
from loadtest.real_engines.releases.recordings import TEST_MODEL, Json

type Message = Json

TOKENIZER = Tokenizer.from_file(str(TEST_MODEL / "tokenizer.json"))
# Each word is one token.
WORDS = sorted(
    " " + token[1:]
    for token in TOKENIZER.get_vocab()
    if token[0] == "Ġ" and token[1:].isascii() and token[1:].isalpha()
)
END_OF_REASONING = "</think>"
# The template prints it once for a picture, and the engine repeats it.
PICTURE_TOKEN = "<|endoftext|>"

# KVAtlas gets this template, which must agree with `render`.
CHAT_TEMPLATE = r"""
{%- set last = namespace(user=0) %}
{%- for message in messages %}
    {%- if message.role == 'user' %}{% set last.user = loop.index0 %}{% endif %}
{%- endfor %}
{%- for message in messages %}
    {%- set whole %}
        {%- if message.content is string %}{{ message.content }}{% else %}
            {%- for part in message.content %}{{ part.text if part.type == 'text' else '<|endoftext|>' }}{% endfor %}
        {%- endif %}
    {%- endset %}
    {%- set content = whole.split('</think>')[-1] if loop.index0 < last.user else whole %}
    {{- '<|im_start|>' + message.role + '\n' + content + '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""


@dataclass
class Prompt:
    tokens: list[int] = field(default_factory=list)
    # By the position of their first token.
    pictures: dict[int, Picture] = field(default_factory=dict)


def render(messages: Sequence[Message]) -> Prompt:
    """Each message is tokenized once."""
    prompt = Prompt()
    for part in prompt_parts(messages):
        if isinstance(part, Picture):
            prompt.pictures[len(prompt.tokens)] = part
            prompt.tokens += encode(PICTURE_TOKEN) * part.tokens
        else:
            prompt.tokens += encode(part)
    return prompt


def prompt_parts(messages: Sequence[Message]) -> list[str | Picture]:
    """Reasoning stays in the prompt only until the user's next message."""
    last_user = max(index for index, one in enumerate(messages) if one["role"] == "user")

    parts: list[str | Picture] = []
    for index, one in enumerate(messages):
        written = f"<|im_start|>{one['role']}\n"
        for part in parts_of(one):
            if part["type"] == "image_url":
                parts += [written, read_picture(part["image_url"]["url"])]
                written = ""
            else:
                written += part["text"].split(END_OF_REASONING)[-1] if index < last_user else part["text"]
        parts.append(f"{written}<|im_end|>\n")
    return [*parts, "<|im_start|>assistant\n"]


def parts_of(message: Message) -> list[Json]:
    """The scorer's probes of an engine also have messages without content."""
    content = message.get("content") or ""
    return content if isinstance(content, list) else [{"type": "text", "text": content}]


@cache
def encode(words: str) -> list[int]:
    return list(TOKENIZER.encode(words).ids)


def text(random: Random, least_tokens: int, most_tokens: int) -> str:
    return "".join(random.choices(WORDS, k=random.randint(least_tokens, most_tokens)))


def message(role: str, content: str | list[Json]) -> Message:
    return {"role": role, "content": content} | ({"tool_call_id": "call"} if role == "tool" else {})


def with_picture(url: str, question: str) -> list[Json]:
    return [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": question}]
