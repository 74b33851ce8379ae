"""Conversations in four APIs, sent with the SDKs of OpenAI and Anthropic.

The assistant's turns are made up, because the model is too small to call tools.
"""

import json
import random
import secrets
from dataclasses import dataclass, field
from typing import Any

import anthropic
import openai

from loadtest.harness.front_end import CLIENTS

APIS = ("chat", "messages", "responses", "completions")
WORDS = "the of and in to was is for as on with by he at from his river stone Köln naïve 42".split()
SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}
TOOL = {"name": "read", "description": "Reads a file."}
ARGUMENTS = {"path": "notes.txt"}
REPLY_TOKENS = 2
# Only LiteLLM checks it.
API_KEY = f"sk-{secrets.token_hex(16)}"

OPENAI = openai.OpenAI(base_url=f"http://{CLIENTS}/v1", api_key=API_KEY, max_retries=0, timeout=120)
ANTHROPIC = anthropic.Anthropic(base_url=f"http://{CLIENTS}", api_key=API_KEY, max_retries=0, timeout=120)
SDK_ERRORS = (openai.OpenAIError, anthropic.AnthropicError)


def text(words: int) -> str:
    return " ".join(random.choices(WORDS, k=words))


@dataclass(frozen=True)
class Usage:
    """The engine's own figures."""

    prompt_tokens: int
    cached_tokens: int


@dataclass
class Conversation:
    api: str
    model: str
    has_tools: bool
    system: str
    messages: list[Any] = field(default_factory=list)
    turns: int = 0
    has_text_parts: bool = False
    schema: dict[str, Any] = field(default_factory=lambda: SCHEMA)
    # A URL for each question of the chat API.
    picture: str | None = None

    def send_next_turn(self, request_id: str) -> Usage:
        """With tools every second turn brings a tool's result. Half of all answers are streamed."""
        if self.has_tools and self.turns % 2:
            self.messages += self._tool_call(f"call_{self.turns}", text(25))
        else:
            self.messages += [{"role": "assistant", "content": text(8)}] if self.turns else []
            self.messages.append({"role": "user", "content": self._question()})
        self.turns += 1
        send = {"chat": self._chat, "messages": self._messages, "responses": self._responses}
        common = {"model": self.model, "extra_headers": {"x-request-id": request_id, "x-litellm-call-id": request_id}}
        return send.get(self.api, self._completions)(common, random.random() < 0.5)

    def _question(self) -> object:
        if self.picture:
            return [{"type": "image_url", "image_url": {"url": self.picture}}, {"type": "text", "text": text(25)}]
        if not self.has_text_parts:
            return text(25)
        kind = "input_text" if self.api == "responses" else "text"
        return [{"type": kind, "text": text(5)} for _ in range(5)]

    def _tool_call(self, call_id: str, result: str) -> list[Any]:
        function = {"name": TOOL["name"], "arguments": json.dumps(ARGUMENTS)}
        if self.api == "messages":
            use = {"type": "tool_use", "id": call_id, "name": TOOL["name"], "input": ARGUMENTS}
            answer = {"type": "tool_result", "tool_use_id": call_id, "content": result}
            return [{"role": "assistant", "content": [use]}, {"role": "user", "content": [answer]}]
        if self.api == "responses":
            output = {"type": "function_call_output", "call_id": call_id, "output": result}
            return [{"type": "function_call", "call_id": call_id, **function}, output]
        calls = [{"id": call_id, "type": "function", "function": function}]
        return [
            {"role": "assistant", "content": "", "tool_calls": calls},
            {"role": "tool", "tool_call_id": call_id, "content": result},
        ]

    def _tools(self, tool: object) -> dict[str, Any]:
        return {"tools": [tool]} if self.has_tools else {}

    def _chat(self, body: dict[str, Any], streamed: bool) -> Usage:
        body["messages"] = [{"role": "system", "content": self.system}, *self.messages]
        body |= self._tools({"type": "function", "function": {**TOOL, "parameters": self.schema}})
        return openai_usage(OPENAI.chat.completions, body, streamed)

    def _completions(self, body: dict[str, Any], streamed: bool) -> Usage:
        body["prompt"] = "\n".join([self.system, *(message["content"] for message in self.messages)])
        return openai_usage(OPENAI.completions, body, streamed)

    def _responses(self, body: dict[str, Any], streamed: bool) -> Usage:
        body |= {"instructions": self.system, "input": self.messages, "max_output_tokens": REPLY_TOKENS}
        body |= self._tools({"type": "function", **TOOL, "parameters": self.schema})
        answer: Any = OPENAI.responses.create(**body, store=False, stream=streamed)
        usage = (list(answer)[-1].response if streamed else answer).usage
        return Usage(usage.input_tokens, usage.input_tokens_details.cached_tokens)

    def _messages(self, body: dict[str, Any], streamed: bool) -> Usage:
        body |= {"system": self.system, "messages": self.messages, "max_tokens": REPLY_TOKENS}
        body |= self._tools({**TOOL, "input_schema": self.schema})
        if streamed:
            with ANTHROPIC.messages.stream(**body) as stream:
                usage = stream.get_final_message().usage
        else:
            usage = ANTHROPIC.messages.create(**body).usage
        cached = usage.cache_read_input_tokens or 0
        return Usage(usage.input_tokens + cached + (usage.cache_creation_input_tokens or 0), cached)


def openai_usage(resource: Any, body: dict[str, Any], streamed: bool) -> Usage:
    body["max_tokens"] = REPLY_TOKENS
    if streamed:
        usage = list(resource.create(**body, stream=True, stream_options={"include_usage": True}))[-1].usage
    else:
        usage = resource.create(**body).usage
    details = usage.prompt_tokens_details
    return Usage(usage.prompt_tokens, details.cached_tokens if details else 0)
