"""The scorer that a call goes to. Nothing is sent."""

from __future__ import annotations

import json
import time
import unittest
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest import mock

import kvatlas
from kvatlas._servers import Server

URLS = [f"http://127.0.0.1:{port}" for port in range(1, 5)]
RULES = "Never delete a file. " * 1000


def turns(*texts: str) -> list[dict[str, Any]]:
    """The last message has a mark for the cache, as Anthropic's clients set it."""
    messages: list[dict[str, Any]] = [
        {"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)
    ]
    messages[-1]["content"] = [{"type": "text", "text": texts[-1], "cache_control": {"type": "ephemeral"}}]
    return messages


FORMS: dict[str, Callable[[list[Any]], dict[str, Any]]] = {
    "list": lambda messages: {"messages": [{"role": "system", "content": RULES}, *messages]},
    "chat": lambda messages: {"chat": {"messages": [{"role": "system", "content": RULES}, *messages]}},
    "anthropic": lambda messages: {"messages": {"system": RULES, "messages": messages}},
    "responses": lambda messages: {"responses": {"instructions": RULES, "input": messages}},
}


def scorer_of(request: dict[str, Any], client: kvatlas.Client | None = None) -> str:
    def call(server: Server, *_: object) -> Any:
        return SimpleNamespace(model=server.name, route_keys=[{"keys": ["1", "2"]}], renderings=[])

    with mock.patch.object(Server, "call", call):
        return str((client or kvatlas.Client(URLS)).score("m", **request).model)


class Affinity(unittest.TestCase):
    def test_conversations_with_one_system_prompt_spread_and_stay(self) -> None:
        for name, form in FORMS.items():
            for greeting, detail in (((), ""), (("Hi", "Hello!"), "Why? " * 60)):
                scorers = set()
                for number in range(30):
                    opening = (*greeting, f"{detail}{number}?")
                    first = scorer_of(form(turns(*opening)))
                    later = form(turns(*opening, "Yes.", "And?", RULES, RULES))
                    self.assertEqual(scorer_of(later, kvatlas.Client(URLS[::-1])), first, name)
                    scorers.add(first)
                self.assertEqual(scorers, set(URLS), name)

    def test_a_body_in_bytes_goes_to_the_scorer_of_the_parsed_body(self) -> None:
        schema = {"input": [], "system": "nested", "instructions": "nested"}
        for number in range(10):
            messages = turns("Hi", "Hello!", f"Caf\u00e9 {number}? " * 60, "Yes.", "And?")
            bodies: list[tuple[str, dict[str, Any]]] = [
                ("chat", {"messages": [{"role": "system", "content": RULES}, *messages]}),
                ("chat", {"tools": [schema], "messages": messages}),
                ("messages", {"system": RULES, "messages": messages}),
                ("messages", {"messages": messages, "system": RULES, "tools": []}),
                ("messages", {"messages": messages, "system": RULES, "tools": [schema]}),
                ("responses", {"input": messages, "instructions": RULES}),
                ("responses", {"input": f"{number}{RULES}"}),
                ("completion", {"prompt": f"{number}{RULES}"}),
                ("completion", {"prompt": [number, 2]}),
            ]
            for field, body in bodies:
                forms = [json.dumps(body).encode(), json.dumps(body, ensure_ascii=False, indent=1).encode("utf-16")]
                self.assertEqual({scorer_of({field: form}) for form in forms}, {scorer_of({field: body})}, body.keys())

    def test_a_growing_text_stays(self) -> None:
        for number in range(10):
            text = f"{number}{RULES}"
            self.assertEqual(scorer_of({"text": text}), scorer_of({"completion": {"prompt": text + "More."}}))

    def test_no_scorer_gets_much_more_than_its_share(self) -> None:
        requests: list[dict[str, Any]] = [{"messages": turns("Hi")}, {"tokens": [1]}]
        for request in requests:
            with mock.patch.object(time, "monotonic", lambda: 1.0):
                client = kvatlas.Client(URLS)
                calls = Counter(scorer_of(request, client) for _ in range(1000))
            self.assertLess(max(calls.values()), 350)

    def test_estimation_asks_where_routes_are_recorded(self) -> None:
        scorers = {scorer_of({"text": str(number), "estimation": {}}) for number in range(10)}
        self.assertEqual(scorers, {URLS[0]})

    def test_a_route_goes_to_the_scorer_that_gave_its_keys(self) -> None:
        client = kvatlas.Client(URLS)
        for number in range(10):
            scorer = scorer_of({"text": str(number)}, client)
            with mock.patch.object(Server, "call", autospec=True) as call:
                client.record_route("10.0.0.1", [1, 2])
            self.assertEqual(call.call_args.args[0].name, scorer)

    def test_a_malformed_prompt_is_left_to_the_scorer(self) -> None:
        prompts: list[Any] = [7, [], [None], {"messages": [{"content": [1, {"text": 2}]}]}, "\ud83d"]
        prompts += [b'{"messages":[}', b'{"messages":[]}', b'{"messages":[null,{}]}', b'{"\xff"}']
        for prompt in prompts:
            self.assertIn(scorer_of({"chat": prompt}), URLS)


if __name__ == "__main__":
    unittest.main()
