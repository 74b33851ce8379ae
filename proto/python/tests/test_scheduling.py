"""The example scheduler, alone and against `kvatlas`. The Go module has the same golden file."""

from __future__ import annotations

import json
import logging
import random
import sys
import unittest
from collections import Counter, deque
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import kvatlas
from kvatlas._client import _scores

from conversations import chat, picture, text
from fleet import call, start_engines, start_index, wait_for

ROOT = Path(__file__).resolve().parents[3]
EXAMPLE = ROOT / "proto/python/examples/scheduler.py"
sys.path.insert(0, str(EXAMPLE.parent))

from scheduler import Match, Rule, Scheduler  # noqa: E402

ENGINES = [f"10.0.0.{number}:8000" for number in range(8)]
NO_MATCHES = dict.fromkeys(ENGINES, Match())


def golden(name: str) -> Any:
    return json.loads((ROOT / "proto/golden" / name).read_text())


def by_engine(values: Iterable[Any]) -> dict[str, Any]:
    return {ENGINES[number]: value for number, value in enumerate(values)}


def result(**fields: Any) -> dict[str, Any]:
    counts = ["rank", "matched_blocks", "matched_tokens", "reusable_tokens", "score", "incarnation", "block_size"]
    counts += ["last_event_us", "speculative_tokens"]
    others = {"cluster": "default", "address": "10.0.0.1", "by_medium": {}, "trust": "exact", "profile": "content"}
    return {**dict.fromkeys(counts, 0), **others, **fields}


def scores(**fields: Any) -> kvatlas.Scores:
    return _scores({"model": "m", "endpoints": [], "revision": 1, "age_ms": 0, "state": "live", **fields})


def with_next_turn(body: dict[str, Any]) -> dict[str, Any]:
    seed = f"{body['messages'][-1]}"
    added = [{"role": "assistant", "content": text(30, [seed])}, {"role": "user", "content": text(100, seed)}]
    return {**body, "messages": [*body["messages"], *added]}


def chat_with_picture(seed: int) -> dict[str, Any]:
    """Only the picture tells these chats apart."""
    content = [picture(seed), {"type": "text", "text": text(400, "question")}]
    return {**chat(seed), "messages": [{"role": "user", "content": content}]}


class ExampleRule(unittest.TestCase):
    def test_rule_matches_golden_file(self) -> None:
        for case in golden("rule.json"):
            with self.subTest(case["name"]):
                rule = Rule()
                rule.load.update(by_engine(case["open_requests"]))
                rule.recent_tokens.update(by_engine(case["recent_tokens"]))
                matches = by_engine(map(Match, case["weighted_tokens"], case["matched_tokens"]))

                choice = rule.choose(matches, case["prompt_tokens"], [], 1)

                self.assertEqual(choice.engine, ENGINES[case["chosen"]])

    def test_burst_on_one_document_stays_together_and_is_then_forgotten(self) -> None:
        rule = Rule()

        choices = [rule.choose(NO_MATCHES, 350, [*"abcdefghijklmnopqrst", question], 16) for question in "12345678"]
        for choice in choices:
            rule.finish(choice)

        self.assertEqual(len({choice.engine for choice in choices}), 1)
        self.assertEqual((rule.open_keys, +rule.load), ({}, Counter()))

    def test_cancelled_request_leaves_keys_of_other_open_requests(self) -> None:
        rule = Rule()
        first, second = (rule.choose(NO_MATCHES, 50, ["a", "b", "c"], 16) for _ in range(2))

        rule.finish(second)

        self.assertEqual(rule.choose(NO_MATCHES, 50, ["a", "b", "c"], 16).engine, first.engine)

    def test_open_prompt_adds_nothing_to_blocks_that_index_lists(self) -> None:
        rule = Rule()
        system = Match(weighted_tokens=16, matched_tokens=32)
        rule.choose({"other": Match()}, 40, ["a", "b"], 16)
        rule.recent_tokens.clear()

        matches = {"other": system, "own": Match(weighted_tokens=24, matched_tokens=48)}

        self.assertEqual(rule.choose(matches, 50, ["a", "b", "c"], 16).engine, "own")

    def test_system_prompt_spreads_over_open_requests(self) -> None:
        rule = Rule()

        for number in range(100):
            rule.choose({**NO_MATCHES, ENGINES[0]: Match(320, 320)}, 340, [*"abcdefghijklmnopqrst", str(number)], 16)

        self.assertGreaterEqual(min(rule.load[engine] for engine in ENGINES), 8)

    def test_system_prompt_spreads_with_one_request_at_a_time(self) -> None:
        rule = Rule()
        matches = dict(NO_MATCHES)
        chats: Counter[str] = Counter()

        for _ in range(80):
            choice = rule.choose(matches, 1500, [], 1)
            rule.finish(choice)
            matches[choice.engine] = Match(1000, 1000)
            chats[choice.engine] += 1

        self.assertGreaterEqual(min(chats[engine] for engine in ENGINES), 4)

    def test_guide_prints_examples_rule(self) -> None:
        guide = (ROOT / "docs/guides/integrations/index-service.md").read_text()
        printed = guide[guide.index("class Rule:") :].split("```")[0]

        self.assertIn(printed + "\n\n", EXAMPLE.read_text())


class ExampleScheduler(unittest.TestCase):
    def test_results_find_their_engine_and_rank_by_candidate(self) -> None:
        scheduler = Scheduler("http://127.0.0.1:1", [f"{engine}#{rank}" for engine in ENGINES for rank in (0, 1)])
        holder = result(address="10.0.0.5", candidate="http://10.0.0.5:8000#1", matched_tokens=96, weighted_tokens=96)

        with mock.patch.object(scheduler.scorer, "score", return_value=scores(prompt_tokens=100, endpoints=[holder])):
            chosen = {scheduler.pick(text="Hi").engine for _ in range(4)}

        self.assertEqual(chosen, {"10.0.0.5:8000#1"})

    def test_failed_calls_choose_by_load(self) -> None:
        scheduler = Scheduler("http://127.0.0.1:1", ENGINES)
        failure = kvatlas.Error("unavailable", "no scorer answers")

        with mock.patch.object(scheduler.scorer, "score", side_effect=failure), self.assertLogs():
            chosen = [scheduler.pick(text="Hi").engine for _ in ENGINES]

        self.assertCountEqual(chosen, ENGINES)

    def test_estimated_tokens_are_no_new_work(self) -> None:
        scheduler = Scheduler("http://127.0.0.1:1", ENGINES)
        holder = result(candidate=f"http://{ENGINES[3]}", weighted_tokens=900, estimated_tokens=900)
        answer = scores(prompt_tokens=20, estimated_prompt_tokens=1000, endpoints=[holder])

        with mock.patch.object(scheduler.scorer, "score", return_value=answer):
            scheduler.pick(text="Hi")

        self.assertEqual(+Counter(scheduler.rule.recent_tokens), {ENGINES[3]: 100})


class LastEngines(unittest.TestCase):
    def setUp(self) -> None:
        self.scheduler = Scheduler("http://127.0.0.1:1", ENGINES)
        self.score = mock.Mock(side_effect=kvatlas.Error("unavailable", "no scorer answers"))
        for patch in (mock.patch.object(self.scheduler.scorer, "score", self.score), mock.patch("logging.warning")):
            patch.start()
            self.addCleanup(patch.stop)

    def answer(self, **fields: Any) -> None:
        self.score.side_effect = lambda **_: scores(**fields)

    def engine_of(self, **prompt: Any) -> str:
        return str(self.scheduler.pick(**prompt).engine)

    def test_floor_keeps_95_percent_of_later_turns_without_any_scorer(self) -> None:
        system = {"role": "system", "content": text(2000, "system")}
        bodies = [make(seed) for seed in range(32) for make in (chat, chat_with_picture)]
        bodies = [{**body, "messages": [system, *body["messages"]]} for body in bodies]
        engines: list[list[str]] = [[] for _ in bodies]
        open_requests: deque[Any] = deque()

        for turn in range(6):
            for number in random.Random(turn).sample(range(len(bodies)), len(bodies)):
                open_requests.append(self.scheduler.pick(chat=bodies[number]))
                engines[number].append(open_requests[-1].engine)
                bodies[number] = with_next_turn(bodies[number])
                if len(open_requests) > 24:
                    self.scheduler.finish(open_requests.popleft())

        stayed = [before == after for each in engines for before, after in zip(each, each[1:])]
        self.assertGreaterEqual(sum(stayed) / len(stayed), 0.95)
        self.assertGreaterEqual(min(sum(each[-1] == engine for each in engines) for engine in ENGINES), 3)

    def test_floor_finds_a_chat_in_every_form(self) -> None:
        first = self.engine_of(chat=chat(1))
        body = with_next_turn(chat(1))

        forms = [("chat", json.dumps(body).encode()), ("messages", body), ("messages", body["messages"])]

        self.assertEqual([self.engine_of(**{name: value}) for name, value in forms], [first] * 3)

    def test_floor_ignores_invalid_bodies(self) -> None:
        bodies = [b"{", b"[1]", b"null", b"[" * 100_000, {"messages": None}, {"messages": [{}]}, {"messages": "Hi"}]

        self.assertEqual(len({self.engine_of(chat=body) for body in bodies}), len(bodies))

    def test_floor_keeps_a_burst_together_before_its_route_arrives(self) -> None:
        self.answer(estimated_prompt_tokens=1400)

        self.assertEqual(len({self.engine_of(chat=chat_with_picture(1)) for _ in range(8)}), 1)

    def test_floor_counts_beside_a_stale_answer(self) -> None:
        self.answer(prompt_tokens=400, state="stale")

        self.assertEqual(self.engine_of(chat=chat(1)), self.engine_of(chat=with_next_turn(chat(1))))

    def test_floor_does_not_overrule_complete_events(self) -> None:
        self.answer(prompt_tokens=400)

        self.assertNotEqual(self.engine_of(chat=chat(1)), self.engine_of(chat=with_next_turn(chat(1))))

    def test_floor_does_not_overrule_the_later_turn_of_another_copy(self) -> None:
        first = self.engine_of(chat=chat(1))
        other = next(engine for engine in ENGINES if engine != first)
        holder = result(candidate=f"http://{other}", weighted_tokens=530, estimated_tokens=530)
        self.answer(estimated_prompt_tokens=660, endpoints=[holder])

        self.assertEqual(self.engine_of(chat=with_next_turn(with_next_turn(chat(1)))), other)

    def test_floor_skips_an_engine_that_is_not_ready(self) -> None:
        first = self.engine_of(chat=chat(1))
        self.scheduler.engines = [engine for engine in ENGINES if engine != first]

        self.assertNotEqual(self.engine_of(chat=chat(1)), first)

    def test_floor_forgets_the_least_recent_chat(self) -> None:
        with mock.patch("scheduler.REMEMBERED_TURNS", 2):
            first = [self.engine_of(chat=chat(seed)) for seed in (1, 2, 1, 3)]

            self.assertEqual(self.engine_of(chat=chat(1)), first[0])
            self.assertNotEqual(self.engine_of(chat=chat(2)), first[1])


class WithIndex(unittest.TestCase):
    def start(self, *, events: bool) -> list[Scheduler]:
        """Two copies of the example."""
        self.engines = start_engines(self, 4, events=events)
        self.url = start_index(self, self.engines)
        copies = [Scheduler(self.url, self.engines, timeout=60) for _ in range(2)]
        for copy in copies:
            self.addCleanup(copy.scorer.close)

        self.client = copies[0].scorer
        if events:
            for engine in self.engines:
                call(f"http://{engine}/v1/chat/completions", chat(engine))
            wait_for("the events", lambda: [each.trust for each in self.client.endpoints()] == ["exact"] * 4)
        return copies

    def send(self, scheduler: Scheduler, body: dict[str, Any], **options: Any) -> tuple[str, Any]:
        """The engine, and the usage of its response."""
        choice = scheduler.pick(chat=body, **options)
        usage = call(f"http://{choice.engine}/v1/chat/completions", body)["usage"]
        scheduler.finish(choice, usage)
        return choice.engine, usage

    def is_estimated(self, body: dict[str, Any]) -> bool:
        answer = self.client.score(chat=body, estimates=True, candidates=self.engines)
        return any(each.estimated_tokens > answer.estimated_prompt_tokens / 2 for each in answer.endpoints)

    def assert_second_copy_keeps(self, copies: list[Scheduler], make_chat: Callable[[int], dict[str, Any]]) -> None:
        bodies = [make_chat(seed) for seed in range(12)]

        with self.assertNoLogs(level=logging.WARNING):
            first_engines = [self.send(copies[0], body)[0] for body in bodies]
            for body in bodies:
                wait_for("the route", partial(self.is_estimated, body), 30)
            second_engines = [self.send(copies[1], with_next_turn(body))[0] for body in bodies]

        self.assertEqual(second_engines, first_engines)
        self.assertEqual(set(first_engines), set(self.engines))

    def test_estimates_keep_chats_with_pictures_across_two_copies(self) -> None:
        self.assert_second_copy_keeps(self.start(events=True), chat_with_picture)

    def test_estimates_keep_chats_without_events_across_two_copies(self) -> None:
        self.assert_second_copy_keeps(self.start(events=False), chat)

    def test_estimates_find_a_chat_with_ten_pictures_of_a_megabyte(self) -> None:
        scheduler, _ = self.start(events=True)
        pictures = [picture(seed, 1_000_000) for seed in range(10)]
        messages = [{"role": "user", "content": pictures[:1]}, {"role": "assistant", "content": "A cat."}]
        small = {**chat(1), "messages": messages[:1]}
        large = {**chat(1), "messages": [*messages, {"role": "user", "content": pictures[1:]}]}

        def estimated_tokens(body: Any) -> int:
            answer = self.client.score(chat=body, estimates=True, candidates=self.engines)
            return max((each.estimated_tokens for each in answer.endpoints), default=0)

        # The first turn is sent whole, and the second with shortened pictures.
        scheduler.pick(chat=small)
        wait_for("the first turn's route", lambda: 1024 <= estimated_tokens(large) < 2048, 30)
        scheduler.pick(chat=large)
        wait_for("the second turn's route", lambda: estimated_tokens(with_next_turn(large)) >= 10 * 1024, 30)

    def test_reports_show_the_choice_and_its_end_among_the_decisions(self) -> None:
        scheduler, _ = self.start(events=True)
        self.send(scheduler, chat(1))
        wait_for("the events", lambda: self.client.score(chat=chat(1)).endpoints)

        engine, usage = self.send(scheduler, with_next_turn(chat(1)), request_id="served")
        scheduler.finish(scheduler.pick(chat=chat(2), request_id="refused"), status=503)

        def ended(request_id: str) -> Any:
            decisions = call(f"{self.url}/v1/decisions?request_id={request_id}")["decisions"]
            return next((each for each in decisions if each.get("result")), None)

        wait_for("the reports", lambda: ended("served") and ended("refused"), 30)
        served = ended("served")["result"]
        self.assertEqual(served["served_by"], engine)
        self.assertEqual(served["prompt_tokens"], usage["prompt_tokens"])
        self.assertEqual(served["cached_tokens"], usage["prompt_tokens_details"]["cached_tokens"])
        self.assertGreater(served["cached_tokens"], 0)
        self.assertEqual(ended("refused")["result"]["status"], 503)


if __name__ == "__main__":
    unittest.main()
