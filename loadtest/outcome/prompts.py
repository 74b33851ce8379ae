"""Random texts, and the tokens that an engine makes of a chat."""

from collections.abc import Sequence
from functools import cache
from itertools import chain
from random import Random

from tokenizers import Tokenizer

from recordings import TEST_MODEL

Message = dict[str, str]

TOKENIZER = Tokenizer.from_file(str(TEST_MODEL / "tokenizer.json"))
# Each word is one token.
WORDS = sorted(
    " " + token[1:]
    for token in TOKENIZER.get_vocab()
    if token[0] == "Ġ" and token[1:].isascii() and token[1:].isalpha()
)
END_OF_REASONING = "</think>"

# KVAtlas gets this template, which must agree with `render`.
CHAT_TEMPLATE = r"""
{%- set last = namespace(user=0) %}
{%- for message in messages %}
    {%- if message.role == 'user' %}{% set last.user = loop.index0 %}{% endif %}
{%- endfor %}
{%- for message in messages %}
    {%- set content = message.content.split('</think>')[-1] if loop.index0 < last.user else message.content %}
    {{- '<|im_start|>' + message.role + '\n' + content + '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""


def render(messages: Sequence[Message]) -> list[int]:
    """Each message is tokenized once."""
    return list(chain.from_iterable(map(encode, prompt_parts(messages))))


def prompt_parts(messages: Sequence[Message]) -> list[str]:
    """Reasoning stays in the prompt only until the user's next message."""
    last_user = max(index for index, one in enumerate(messages) if one["role"] == "user")

    parts = []
    for index, one in enumerate(messages):
        content = one["content"].split(END_OF_REASONING)[-1] if index < last_user else one["content"]
        parts.append(f"<|im_start|>{one['role']}\n{content}<|im_end|>\n")
    return [*parts, "<|im_start|>assistant\n"]


@cache
def encode(words: str) -> list[int]:
    return list(TOKENIZER.encode(words).ids)


def text(random: Random, least_tokens: int, most_tokens: int) -> str:
    return "".join(random.choices(WORDS, k=random.randint(least_tokens, most_tokens)))


def message(role: str, content: str) -> Message:
    return {"role": role, "content": content} | ({"tool_call_id": "call"} if role == "tool" else {})
