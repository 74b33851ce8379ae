"""`weighted_tokens` for older scorers, and the example scheduler's rule. The Go module has the same golden files."""

from __future__ import annotations

import json
import sys
import unittest
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

import kvatlas
from kvatlas._client import _scores

ROOT = Path(__file__).resolve().parents[3]
EXAMPLE = ROOT / "proto/python/examples/scheduler.py"
sys.path.insert(0, str(EXAMPLE.parent))

from scheduler import Rule, Scheduler, worth  # noqa: E402

ENGINES = [f"10.0.0.{number}:8000" for number in range(8)]


def golden(name: str) -> Any:
    return json.loads((ROOT / "proto/golden" / name).read_text())


def by_engine(counts: list[int]) -> dict[str, int]:
    return {ENGINES[number]: count for number, count in enumerate(counts)}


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
                rule.open_requests.update(by_engine(case["open_requests"]))
                matches = case.get("matched_tokens", case["weighted_tokens"])
                results = [
                    result(weighted_tokens=weighted, matched_tokens=matches[number])
                    for number, weighted in enumerate(case["weighted_tokens"])
                ]
                tokens = [worth(each, case["prompt_tokens"]) for each in scores(endpoints=results).endpoints]

                choice = rule.choose(by_engine(tokens), case["prompt_tokens"], [], 0)

                self.assertEqual(choice.engine, ENGINES[case["chosen"]])

    def test_burst_on_one_document_stays_together_and_is_then_forgotten(self) -> None:
        rule = Rule()

        choices = [rule.choose(dict.fromkeys(ENGINES, 0), 70, ["a", "b", "c", question], 16) for question in "12345678"]
        for choice in choices:
            rule.finish(choice)

        self.assertEqual(len({choice.engine for choice in choices}), 1)
        self.assertEqual((rule.sent_to, +rule.open_requests), ({}, Counter()))

    def test_open_prompts_with_short_common_prefix_spread(self) -> None:
        rule = Rule()

        choices = [rule.choose(dict.fromkeys(ENGINES, 0), 50, ["a", own, own * 2], 16) for own in "12345678"]

        self.assertCountEqual([choice.engine for choice in choices], ENGINES)

    def test_open_prompt_does_not_draw_requests_to_engine_that_has_left(self) -> None:
        rule = Rule()
        rule.choose({"gone": 0}, 20, ["a"], 16)

        self.assertEqual(rule.choose({"ready": 0}, 20, ["a"], 16).engine, "ready")

    def test_long_system_prompt_at_one_engine_spreads_evenly(self) -> None:
        rule = Rule()

        for chat in range(100):
            rule.choose({**dict.fromkeys(ENGINES, 0), ENGINES[0]: 32}, 50, ["a", "b", str(chat)], 16)

        self.assertGreaterEqual(min(rule.open_requests[engine] for engine in ENGINES), 8)

    def test_guide_prints_examples_rule(self) -> None:
        guide = (ROOT / "docs/guides/integrations/index-service.md").read_text()
        printed = guide[guide.index("def worth(") :].split("```")[0]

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
