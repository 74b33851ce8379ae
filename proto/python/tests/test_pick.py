"""Picks, against `kvatlas` and simulated engines. `loadtest/support/engines/tests/suite/python_client.rs` runs it."""

import asyncio
import os
import socket
import threading
import unittest
from collections import Counter
from itertools import product
from typing import Any
from unittest import mock

import kvatlas
from kvatlas._plugin import Advisor, WrongModelError

from adapter_engines import ADAPTER, QUALIFIED, start_pool
from conversations import chat
from fleet import MODEL, Atlas, call, free_address, start_engines, wait_for


class WithFleet(unittest.TestCase):
    def setUp(self) -> None:
        self.engines = start_engines(self, 2)
        self.atlas = Atlas(self)
        self.client = kvatlas.Client(self.atlas.url, timeout=60)
        self.addCleanup(self.client.close)

    def pick(self, **request: Any) -> kvatlas.Pick:
        return self.client.pick(MODEL, candidates=self.engines, **request)

    def load(self) -> dict[str, int]:
        self.client.flush()
        return self.atlas.load()

    def result(self, pick: kvatlas.Pick) -> Any:
        wait_for("the result", lambda: self.atlas.decisions(pick.request_id))
        return self.atlas.decisions(pick.request_id)[0]["result"]


class Picks(WithFleet):
    def test_a_prompt_goes_where_it_is_cached(self) -> None:
        body, holder = chat(1), self.engines[1]
        self.pick(text="Hi").cancel()
        call(f"http://{holder}/v1/chat/completions", body)
        wait_for("the events", lambda: self.client.score(MODEL, messages=body["messages"]).endpoints)
        self.assertIn((holder, MODEL), [(each.address, each.model) for each in self.client.endpoints(MODEL)])
        with self.pick(messages=body["messages"]) as pick:
            self.assertEqual((pick.endpoint.candidate, self.load()), (holder, {holder: 1}))
            usage = call(f"{pick.url}/v1/chat/completions", body)["usage"]
            pick.done(usage)
        self.assertEqual(pick.endpoint.reusable_tokens, usage["prompt_tokens_details"]["cached_tokens"])
        self.assertEqual(self.result(pick)["cached_tokens"], pick.endpoint.reusable_tokens)

    def test_every_end_takes_the_load_away(self) -> None:
        with self.assertRaises(KeyError), self.pick(text="raised"):
            raise KeyError
        with self.pick(text="streamed") as streamed:
            with self.assertRaises(kvatlas.Error):
                streamed.endpoint = "elsewhere:1"
            streamed.endpoint = streamed.endpoints[1].address
            streamed.first_token()
            self.assertEqual(self.load(), {streamed.endpoints[1].address: 1})
        with self.pick(text="refused") as refused:
            refused.failed(400)
        self.assertEqual(self.load(), {})
        self.assertEqual(self.result(streamed)["served_by"], streamed.endpoints[1].address)
        self.assertEqual(self.result(refused)["status"], 400)
        self.pick(tokens=range(8000), ttl=0.05)
        self.atlas.wait_until_idle()

    def test_a_cluster_without_a_region_is_in_none(self) -> None:
        self.pick(text="anywhere", regions=[]).cancel()
        with self.assertRaises(kvatlas.Error) as raised:
            self.pick(text="confined", regions=["eu"])
        self.assertEqual((raised.exception.code, raised.exception.field), ("failed_precondition", "regions"))

    def test_the_bodies_for_sglang_name_one_room(self) -> None:
        room = {"bootstrap_host": "10.0.0.1", "bootstrap_port": 8998, "bootstrap_room": 7}
        with self.pick(text="Hi") as pick:
            self.assertEqual((pick.prefill, pick.prefill_extra_body), (None, {}))
            pick.prefill = {"url": "http://10.0.0.1:30000", "rank": 0, **room}
            self.assertEqual(pick.extra_body, {**room, "disagg_prefill_dp_rank": 0})
            self.assertEqual(pick.prefill_extra_body, {**pick.extra_body, "routed_dp_rank": 0})

    def test_a_forked_process_reports(self) -> None:
        self.pick(text="starts the thread").done()
        pick = self.pick(text="reported by the child")
        self.client.flush()
        if (child := os.fork()) == 0:
            try:
                pick.done()
                self.client.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        self.assertEqual(self.load(), {})

    def test_samples_meet_in_a_batch_that_is_split(self) -> None:
        requests: list[kvatlas.PickRequest] = [{"tokens": range(first, first + 640)} for first in range(4)]
        with mock.patch("kvatlas._client._PICKS_PER_CALL", 16):
            picks = self.client.pick_batch(MODEL, requests, samples=8, candidates=self.engines)
        with picks:
            groups = [{pick.url for pick in picks[first : first + 8]} for first in range(0, 32, 8)]
            self.assertEqual([len(group) for group in groups], [1] * 4)
            self.assertEqual(self.load(), dict.fromkeys(self.engines, 16))
        with mock.patch("kvatlas._client._PICKS_PER_CALL", 1), self.assertRaises(kvatlas.Error):
            self.client.pick_batch(MODEL, [*requests, {}], candidates=self.engines)
        self.assertEqual(self.load(), {})

    def test_a_recorded_route_is_scored(self) -> None:
        self.pick(text="Hi").cancel()
        call(f"http://{self.engines[0]}/v1/chat/completions", chat(1))
        wait_for("the events", lambda: self.client.score(MODEL, chat=chat(1)).endpoints)
        keys = self.client.score(MODEL, tokens=range(65), include_route_keys=True).route_keys[0]["keys"]
        self.client.record_route(self.engines[0], keys, lifetime=60)
        wait_for("the route", lambda: self.client.score(MODEL, tokens=range(65)).endpoints)
        self.assertEqual(self.client.score(MODEL, tokens=range(65)).endpoints[0].speculative_tokens, 64)

    def test_the_next_address_takes_over(self) -> None:
        second = Atlas(self, *self.engines)
        with kvatlas.Client([self.atlas.url, second.url], timeout=60) as client:
            first = client.pick(MODEL, text="one", candidates=self.engines)
            self.atlas.process.kill()
            self.atlas.process.wait()
            first.done()
            with client.pick(MODEL, text="two", candidates=self.engines) as pick:
                self.assertEqual(second.load(), {pick.endpoint.address: 1})
        self.assertEqual(second.load(), {})

    def test_asynchronous_picks_end(self) -> None:
        async def run() -> None:
            async with kvatlas.AsyncClient(self.atlas.url, timeout=60) as client:
                async with client.pick(MODEL, text="one", candidates=self.engines) as pick:
                    self.assertEqual(self.load(), {pick.endpoint.address: 1})
                tasks = [asyncio.create_task(client.pick(MODEL, text=f"{number}")) for number in range(8)]
                for pick in await asyncio.gather(*tasks):
                    pick.done()
                async with client.pick_batch(MODEL, [{"text": "two"}], samples=3) as picks:
                    self.assertEqual(len(picks), 3)
                await cancel_while_it_runs(client)

        async def cancel_while_it_runs(client: kvatlas.AsyncClient) -> None:
            picked, cancelled = threading.Event(), threading.Event()

            def slow(*_: object, **__: object) -> kvatlas.Pick:
                pick = kvatlas.Client.pick(client._client, MODEL, text="three")
                picked.set()
                cancelled.wait()
                return pick

            with mock.patch.object(client._client, "pick", slow):
                task = asyncio.create_task(client.pick())
                await asyncio.to_thread(picked.wait, 60)
                task.cancel()
                await asyncio.wait([task])
                cancelled.set()

        asyncio.run(run())
        self.assertEqual(self.load(), {})


class AdapterNames(unittest.TestCase):
    def setUp(self) -> None:
        engines, self.atlas = start_pool(self, "vllm", "vllm", "sglang", "sglang")
        addresses = [engine.address for engine in engines]
        self.vllm, self.sglang = addresses[:2], addresses[2:]

    def test_every_endpoint_of_a_pick_applies_the_adapter_under_its_model(self) -> None:
        client = kvatlas.Client(self.atlas.url, timeout=60)
        self.addCleanup(client.close)

        for name, candidates in product((ADAPTER, QUALIFIED), (self.vllm, self.sglang, self.vllm + self.sglang)):
            with self.subTest(name, candidates=candidates), client.pick(name, text="Hi", candidates=candidates) as pick:
                body = {"model": pick.model, "prompt": "Hi"}
                answers = [call(f"{each.url}/v1/completions", body)["choices"][0]["text"] for each in pick.endpoints]
                self.assertEqual(answers, [f"weights of {ADAPTER}"] * 2)

    def test_a_host_that_cannot_rename_fails_only_a_name_that_the_base_model_would_answer(self) -> None:
        advisor = Advisor(self.atlas.url, timeout=60)
        self.addCleanup(advisor._client._client.close)

        def route(model: str, in_body: str, candidates: list[str]) -> None:
            request: kvatlas.PickRequest = {"completion": {"model": in_body, "prompt": "Hi"}}
            self.assertTrue(asyncio.run(advisor.place_unchanged(model, request, candidates)))

        route("", ADAPTER, self.vllm)
        route("", QUALIFIED, self.sglang)
        route("", MODEL, self.sglang)
        route(ADAPTER, MODEL, self.sglang)

        for model, in_body in (("", ADAPTER), (ADAPTER, ADAPTER), ("", "mistyped"), ("", f"{MODEL}:")):
            with self.subTest(in_body), self.assertRaises(WrongModelError):
                route(model, in_body, self.sglang)


class Plugins(unittest.TestCase):
    """What all plugins do when KVAtlas cannot help."""

    def warnings(self, url: str, candidates: list[str], timeout: float = 60) -> list[str]:
        advisor = Advisor(url, timeout=timeout)
        self.addCleanup(advisor._client._client.close)
        with self.assertLogs("kvatlas", "WARNING") as logs:
            for _ in range(3):
                self.assertIsNone(asyncio.run(advisor.place(MODEL, [{"text": "Hi"}], candidates)))
        return logs.output

    def test_an_outage_is_one_warning(self) -> None:
        (warning,) = self.warnings(free_address(), [free_address()])
        self.assertIn("cannot be reached", warning)

    def test_a_silent_process_is_asked_once(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent, mock.patch("kvatlas._plugin._PAUSE_SECONDS", 600):
            errors = Counter[str]()
            with mock.patch.object(Advisor, "warn", lambda _, cause, text: errors.update([cause])):
                advisor = Advisor([f"127.0.0.1:{silent.getsockname()[1]}", free_address()], timeout=0.5)
                for _ in range(3):
                    self.assertIsNone(asyncio.run(advisor.place(MODEL, [{"text": "Hi"}], [])))
        self.assertEqual(errors, {"away": 1})

    def test_an_engine_outside_the_pool_is_not_starved(self) -> None:
        engines = start_engines(self, 2)
        atlas = Atlas(self, engines[0])
        (warning,) = self.warnings(atlas.url, engines)
        self.assertIn(engines[1], warning)
        atlas.wait_until_idle()


if __name__ == "__main__":
    unittest.main()
