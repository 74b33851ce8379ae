"""An agent's request on each API, and the check that KVAtlas has scored the prompt that the engine got."""

import unittest
from collections.abc import Callable
from typing import Any

from conversations import text
from fleet import Atlas, call, wait_for

TOOL = {"name": "read", "description": "Reads a file."}
SCHEMA = {"type": "object", "additionalProperties": False, "properties": {"path": {"type": "string"}}}
FUNCTION = {**TOOL, "parameters": SCHEMA, "strict": True}
CALL = {"name": "read", "arguments": '{"path": "notes.txt"}'}


def requests_with_tools(seed: object = "") -> dict[str, tuple[str, dict[str, Any]]]:
    """The path below `/v1`, and the body without its model."""

    def question(api: str) -> dict[str, str]:
        return {"role": "user", "content": text(1000, (api, seed))}

    chat = [
        {"role": "developer", "content": "Use tools."},
        question("chat"),
        {"role": "assistant", "content": None, "tool_calls": [{"id": "a", "type": "function", "function": CALL}]},
        {"role": "tool", "tool_call_id": "a", "content": "Milk"},
    ]
    items = [
        question("responses"),
        {"type": "function_call", "call_id": "a", **CALL},
        {"type": "function_call_output", "call_id": "a", "output": "Milk"},
    ]
    messages = [
        question("messages"),
        {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "read", "input": {"path": "a"}}]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": "Milk"}]},
    ]

    openai = {"max_tokens": 4, "tools": [{"type": "function", "function": FUNCTION}]}
    responses = {"max_output_tokens": 16, "tools": [{"type": "function", **FUNCTION}]}
    anthropic = {"max_tokens": 4, "tools": [{**TOOL, "input_schema": SCHEMA}]}
    system = [{"type": "text", "text": "Use tools."}, {"type": "text", "text": "Be brief."}]
    return {
        "chat": ("/chat/completions", {**openai, "messages": chat}),
        "completion": ("/completions", {"max_tokens": 4, "prompt": question("completion")["content"]}),
        "responses": ("/responses", {**responses, "instructions": "Use tools.", "input": items}),
        "messages": ("/messages", {**anthropic, "system": system, "messages": messages}),
        "messages without system": ("/messages", {**anthropic, "messages": [question("no system")]}),
    }


def assert_scored_as_sent(test: unittest.TestCase, atlas: Atlas, send: Callable[[], object], engines: list[str]) -> str:
    """Sends a request twice, and compares the second decision with the engine's own counts. Returns that engine."""

    def decide() -> tuple[Any, str, Any]:
        decisions_before, served_before = len(atlas.decisions()), served()
        send()
        wait_for("the decision", lambda: len(atlas.decisions()) > decisions_before, 30)
        ((engine, truth),) = [each for each in served() if each not in served_before]
        return atlas.decisions()[0], engine, truth

    def served() -> list[tuple[str, Any]]:
        return [(each, truth) for each in engines for truth in call(f"http://{each}/debug/truth")]

    first, holder, _ = decide()
    atlas.wait_for_events(first["result"]["served_by"])
    second, engine, truth = decide()

    test.assertEqual((engine, second["mode"]), (holder, "tracking"))
    test.assertEqual(second["prompt_tokens"], truth["prompt_tokens"])
    return engine
