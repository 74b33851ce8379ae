"""The calls that the client makes for estimates and reports. Nothing is sent."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
import unittest
from collections.abc import Callable
from typing import Any, NamedTuple
from unittest import mock

import kvatlas
from kvatlas._servers import Server

from conversations import chat, picture

URLS = [f"http://127.0.0.1:{port}" for port in range(1, 5)]
ENGINE = "http://10.0.0.1:8000#1"
ANSWER = {"model": "m", "endpoints": [], "revision": 1, "age_ms": 0, "state": "live"}
REPORT_PATH = "/v1/routes/report"


class Call(NamedTuple):
    server: str
    path: str
    body: bytes


class WithMockScorer(unittest.TestCase):
    def setUp(self) -> None:
        self.calls: list[Call] = []
        self.answer: dict[str, Any] = {**ANSWER, "ticket": "t"}
        self.on_report = mock.Mock(return_value={"warnings": []})

        def call(server: Server, path: str, body: bytes, _deadline: float, read: Callable[[Any], Any]) -> Any:
            self.calls.append(Call(server.name, path, body))
            return read(self.on_report() if path == REPORT_PATH else self.answer)

        patch = mock.patch.object(Server, "call", call)
        patch.start()
        self.addCleanup(patch.stop)
        self.client = kvatlas.Client(URLS)
        self.addCleanup(self.client.close)

    def score(self) -> kvatlas.Scores:
        return self.client.score("m", text="Hi", estimates=True)


class Estimates(WithMockScorer):
    def test_estimates_are_asked_for_in_the_query_alone(self) -> None:
        for estimates in (True, False):
            self.client.score("m", text="Hi", estimates=estimates)

        self.assertEqual([call.path for call in self.calls], ["/v1/score?estimates=true", "/v1/score"])
        self.assertEqual([json.loads(call.body) for call in self.calls], [{"model": "m", "text": "Hi"}] * 2)

    def test_estimates_say_why_a_prompt_has_no_tokens(self) -> None:
        self.answer |= {"estimated_prompt_tokens": 7, "no_tokens": {"code": 9, "message": "none", "loading": True}}

        scores = self.score()

        self.assertEqual(scores.estimated_prompt_tokens, 7)
        self.assertEqual(scores.no_tokens, kvatlas.NoTokens(9, "none", loading=True))


class LargeBodies(WithMockScorer):
    def sent(self, **request: Any) -> Any:
        self.client.score(**{"estimates": True, **request})
        return json.loads(self.calls[-1].body)

    def test_large_body_keeps_the_last_4096_bytes_of_each_item(self) -> None:
        url = picture(1, 4 << 20)["image_url"]["url"]
        audio = url[-5000:]
        parsed = {"items": [url, "Hi", audio]}

        for body in (parsed, json.dumps(parsed).encode()):
            self.assertEqual(self.sent(chat=body)["chat"], {"items": [url[-4096:], "Hi", audio[-4096:]]})

    def test_large_body_counts_escaped_slashes_as_they_stand(self) -> None:
        for end in (b"", b"A"):
            data = b"A" + rb"\/" * (3 << 20) + end

            self.sent(chat=b'{"data":"%b"}' % data)

            self.assertTrue(self.calls[-1].body.endswith(b'{"data":"%b"}}' % data[-4096:]))

    def test_large_body_keeps_all_other_strings(self) -> None:
        long = "A" * 5000
        texts = ["Never delete a file. " * 250_000, f'He said "{long}', f'{long}"{long}', "A" * 4096]
        texts += [f"data:{character * 5000}{end}" for character in "\\\u00e9" for end in ("", "A")]
        body = {"texts": texts, long: 1}

        self.assertTrue(self.sent(chat=body)["chat"] == body)

    def test_items_stay_whole_in_a_small_body_and_without_estimates(self) -> None:
        small, large = ({"content": [picture(1, size)]} for size in (2 << 20, 4 << 20))

        self.assertTrue(self.sent(chat=small)["chat"] == small)
        self.assertTrue(self.sent(chat=large, estimates=False)["chat"] == large)

    def test_long_text_and_token_ids_are_no_items(self) -> None:
        self.assertEqual(len(self.sent(text="A" * (5 << 20))["text"]), 5 << 20)
        self.assertEqual(len(self.sent(tokens=range(3 << 18))["token_ids_le"]), 4 << 20)


class Reports(WithMockScorer):
    def report_calls(self) -> list[Call]:
        self.client.flush()
        return [call for call in self.calls if call.path == REPORT_PATH]

    def reports(self) -> list[dict[str, Any]]:
        return [report for call in self.report_calls() for report in json.loads(call.body)["reports"]]

    def freeze_scorer(self) -> threading.Event:
        """Returns when one report is in flight. The event lets the scorer answer."""
        is_frozen, may_answer = threading.Event(), threading.Event()
        self.addCleanup(may_answer.set)

        def freeze() -> Any:
            is_frozen.set()
            may_answer.wait()
            return mock.DEFAULT

        self.on_report.side_effect = freeze
        self.client.report_route(self.score(), "first")
        self.assertTrue(is_frozen.wait(60))
        return may_answer

    def test_reports_have_the_route_and_only_its_first_end(self) -> None:
        scores = self.score()

        with mock.patch("time.monotonic", return_value=10) as clock:
            with self.client.report_route(scores, ENGINE, prefill="10.0.0.2:8000") as route:
                for clock.return_value in (10.25, 11):
                    route.first_token()
                route.done({"prompt_tokens": 9, "completion_tokens": -1, "prompt_tokens_details": {"cached_tokens": 0}})

        common = {"ticket": "t", "endpoint": ENGINE, "prefill": "10.0.0.2:8000"}
        end = {"event": "done", "first_token_ms": 250, "duration_ms": 1000, "prompt_tokens": 9, "cached_tokens": 0}
        self.assertEqual(self.reports(), [{**common, "event": "sent"}, {**common, **end}])
        self.assertEqual(json.loads(self.report_calls()[0].body)["scheduler"], socket.gethostname())

    def test_reports_have_the_usage_of_each_api(self) -> None:
        for usage in (
            {"prompt_tokens": 90, "completion_tokens": 7, "prompt_tokens_details": {"cached_tokens": 64}},
            {"input_tokens": 90, "output_tokens": 7, "input_tokens_details": {"cached_tokens": 64}},
            {"input_tokens": 20, "output_tokens": 7, "cache_read_input_tokens": 64, "cache_creation_input_tokens": 6},
            {"prompt_tokens": 90, "completion_tokens": 7, "cached_tokens": 64},
        ):
            self.client.report_route(self.score(), ENGINE).done(usage)

        ends = [report for report in self.reports() if report["event"] == "done"]
        counts = [(end["prompt_tokens"], end.get("cached_tokens"), end["completion_tokens"]) for end in ends]
        self.assertEqual(counts, [(90, 64, 7)] * 4)

    def test_reports_go_to_the_scorer_that_gave_the_ticket(self) -> None:
        for seed in range(12):
            self.client.report_route(self.client.score(chat=chat(seed), estimates=True), ENGINE)
            self.client.flush()

        servers = [call.server for call in self.calls]
        self.assertEqual(servers[1::2], servers[::2])
        self.assertGreater(len(set(servers)), 1)

    def test_reports_need_a_ticket(self) -> None:
        self.answer = ANSWER

        self.client.report_route(self.score(), ENGINE).done()

        self.assertEqual(self.report_calls(), [])

    def test_reports_refuse_an_endpoint_that_would_fail_their_batch(self) -> None:
        wrong: Any
        for wrong in (None, 5, "half an emoji: \ud83d"):
            self.assertRaises(kvatlas.Error, self.client.report_route, self.score(), wrong)

    def test_report_of_an_end_waits_for_the_next_choice(self) -> None:
        scores, calls = self.score(), threading.Semaphore(0)
        self.on_report.side_effect = lambda: calls.release() or mock.DEFAULT  # type: ignore[func-returns-value]

        with mock.patch("kvatlas._reports._LINGER_SECONDS", 120):
            route = self.client.report_route(scores, ENGINE)
            self.assertTrue(calls.acquire(timeout=30))
            route.failed(503)
            self.assertFalse(calls.acquire(timeout=0.2))
            self.client.report_route(scores, ENGINE)
            self.assertTrue(calls.acquire(timeout=30))

        events = [[report["event"] for report in json.loads(call.body)["reports"]] for call in self.report_calls()]
        self.assertEqual(events, [["sent"], ["failed", "sent"]])

    def test_reports_for_a_frozen_scorer_are_bounded_and_block_nobody(self) -> None:
        self.answer["ticket"] = "t" * 6000
        may_answer = self.freeze_scorer()
        scores = self.score()

        for number in range(3000):
            self.client.report_route(scores, str(number))
        may_answer.set()

        self.assertEqual([each["endpoint"] for each in self.reports()], ["first", *map(str, range(3000 - 1024, 3000))])
        self.assertLessEqual(max(len(call.body) for call in self.report_calls()), 1 << 20)
        self.assertEqual(len(self.report_calls()), 7)

    def test_reports_that_an_old_or_busy_scorer_refuses_are_dropped_quietly(self) -> None:
        codes = ("not_found", "unimplemented", "permission_denied", "resource_exhausted", "unavailable")
        self.on_report.side_effect = [kvatlas.Error(code, "refused") for code in codes]

        with self.assertNoLogs("kvatlas", "INFO"):
            for _ in codes:
                self.client.report_route(self.score(), ENGINE)
                self.client.flush()

        self.assertEqual(len(self.reports()), len(codes))

    def test_reports_with_warnings_are_logged_once(self) -> None:
        self.on_report.return_value = {"warnings": ["the store is full"]}

        with self.assertLogs("kvatlas", "WARNING") as logs:
            for _ in range(3):
                self.client.report_route(self.score(), ENGINE)
                self.client.flush()

        self.assertEqual(len(logs.output), 1)
        self.assertIn("the store is full", logs.output[0])

    def test_reports_of_asyncio_are_sent_before_the_client_closes(self) -> None:
        async def run() -> None:
            async with kvatlas.AsyncClient(URLS) as client:
                client.report_route(await client.score("m", text="Hi", estimates=True), ENGINE).cancel()

        asyncio.run(run())

        self.assertEqual([each["event"] for each in self.reports()], ["sent", "cancelled"])


if __name__ == "__main__":
    unittest.main()
