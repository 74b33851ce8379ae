"""`weighted_tokens` for older scorers, and the example scheduler's rule. The Go module has the same golden files."""

from __future__ import annotations

import json
import sys
import unittest
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from unittest import mock

import kvatlas
from kvatlas._client import _scores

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
    """As a scorer of version 0.4.0 sends it."""
    counts = ["rank", "matched_blocks", "matched_tokens", "reusable_tokens", "score", "incarnation", "block_size"]
    counts += ["last_event_us", "speculative_tokens"]
    others = {"cluster": "default", "address": "10.0.0.1", "by_medium": {}, "trust": "exact", "profile": "content"}
    return {**dict.fromkeys(counts, 0), **others, **fields}


def scores(**fields: Any) -> kvatlas.Scores:
    return _scores({"model": "m", "endpoints": [], "revision": 1, "age_ms": 0, "state": "live", **fields})


class WeightedTokens(unittest.TestCase):
    def test_old_scorers_results_match_golden_file(self) -> None:
        for case in golden("weighted-tokens.json"):
            with self.subTest(case["name"]):
                results = [result(**case["result"])]

                answer = scores(prompt_tokens=case["prompt_tokens"], endpoints=results, peers=results)

                self.assertEqual(answer.endpoints[0].weighted_tokens, case["weighted_tokens"])
                self.assertEqual(answer.peers[0].weighted_tokens, case["weighted_tokens"])

    def test_score_is_share_of_results_own_rendering(self) -> None:
        rendering = {"addresses": ["10.0.0.1"], "prompt_tokens": 400}

        answer = scores(prompt_tokens=100, renderings=[rendering], endpoints=[result(reusable_tokens=200, score=0.25)])

        self.assertEqual(answer.endpoints[0].weighted_tokens, 100)

    def test_prompt_of_unknown_length_gets_reusable_tokens(self) -> None:
        answer = scores(prompt_tokens=None, endpoints=[result(reusable_tokens=200, score=1)])

        self.assertEqual(answer.endpoints[0].weighted_tokens, 200)

    def test_scorers_own_number_is_kept_even_if_zero(self) -> None:
        answer = scores(prompt_tokens=201, endpoints=[result(reusable_tokens=200, score=1, weighted_tokens=0)])

        self.assertEqual(answer.endpoints[0].weighted_tokens, 0)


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

        for chat in range(100):
            rule.choose({**NO_MATCHES, ENGINES[0]: Match(320, 320)}, 340, [*"abcdefghijklmnopqrst", str(chat)], 16)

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


if __name__ == "__main__":
    unittest.main()
