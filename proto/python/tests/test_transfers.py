"""Prefixes that move between simulated engines. `loadtest/support/engines/tests/suite/python_client.rs` runs it."""

import json
import signal
import subprocess
import tempfile
import unittest
from typing import Any

import kvatlas

from conversations import chat
from fleet import KVATLAS, MODEL, Atlas, call, simulator, start, wait_for

CHATS = "/v1/chat/completions"
PATIENT = ("--set", "epp.scorer_timeout=30s", "--set", "epp.serve.decision_timeout=60s")


def cached(answer: Any) -> int:
    return int((answer["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0)


class WithTiers(unittest.TestCase):
    """Two engines with a CPU tier, of which `holder` has computed `body`."""

    def begin(self, tier: list[object], *flags: str) -> None:
        command = [*simulator(kv_tokens=8_000), "--cpu-tokens", 80_000, *tier]
        processes = [start(self, command, stdout=subprocess.PIPE) for _ in range(2)]
        engines = [json.loads(each.stdout.readline()) for each in processes if each.stdout]
        ports = [[int(each[name].split(":")[1]) for name in ("http", "p2p")] for each in engines if each["p2p"]]
        addresses = [each["http"] for each in engines]
        self.atlas = Atlas(self, *addresses, flags=[*flags, *PATIENT, "--set", f"epp.fetch.ports={ports}"])
        self.client = kvatlas.Client(self.atlas.url, timeout=60)
        self.addCleanup(self.client.close)
        self.body = chat(1)
        wait_for("the tokenizer", lambda: self.score(chat(2)) == [])
        self.text = self.send()["choices"][0]["message"]["content"]
        wait_for("its blocks", lambda: any(row.servable_tokens for row in self.score(self.body)))
        self.holder, self.tokens = next((row.address, row.servable_tokens) for row in self.score(self.body))
        self.other = next(each for each in addresses if each != self.holder)
        self.process = processes[addresses.index(self.holder)]

    def score(self, body: Any) -> Any:
        try:
            return self.client.score(MODEL, messages=body["messages"], include_servable=True).endpoints
        except kvatlas.Error as error:
            raise OSError from error

    def send(self, **fields: object) -> Any:
        return call(self.atlas.gateway + CHATS, {**self.body, **fields})

    def command(self, *words: str) -> list[Any]:
        return [KVATLAS, *words, "--http", self.atlas.url]

    def output(self, *words: str) -> str:
        return subprocess.check_output(self.command(*words), text=True)


class Fetching(WithTiers):
    def setUp(self) -> None:
        self.begin(["--p2p-port", 0], "--fetch", "--set", "epp.policy.prefill_rate=1000")

    def test_a_drain_ends_when_its_conversation_has_fetched_its_prefix(self) -> None:
        self.assertIn(f"{self.other} would lose least", self.output("pool"))
        waiting = start(self, self.command("pool", "drain", self.holder, "--wait"), stdout=subprocess.PIPE, text=True)
        wait_for("the drain", lambda: "draining" in self.output("pool"))
        self.assertEqual(cached(self.send(cache_salt="another tenant")), 0)
        self.assertIsNone(waiting.poll())
        self.assertEqual(cached(self.send()), self.tokens)
        wait_for("the results", lambda: len(self.atlas.decisions()) == 3)
        (moved,) = [each for each in self.atlas.decisions() if each["source"]]
        line = f"fetched from {self.holder}: {self.tokens} tokens predicted, {self.tokens} reported"
        self.assertIn(line, self.output("why", moved["request_id"]))
        self.assertIn(b"kvatlas_epp_fetched_tokens_total %d\n" % self.tokens, call(f"{self.atlas.url}/metrics"))
        # The fetcher announces these blocks in host memory before it tells their tokens.
        wait_for("a second source", lambda: [row.servable_tokens for row in self.score(self.body)] == [self.tokens] * 2)
        self.assertEqual(waiting.wait(120), 0)
        self.assertIn("drained", self.output("pool"))

    def test_a_pick_names_a_source_whose_gpu_has_evicted_the_prompt(self) -> None:
        for seed in range(3, 28):
            call(f"http://{self.holder}{CHATS}", chat(seed))
        wait_for("the eviction", lambda: self.score(self.body)[0].by_medium["gpu"] == 0)
        self.output("pool", "drain", self.holder)
        with self.client.pick(MODEL, messages=self.body["messages"]) as pick:
            assert pick.source
            self.assertEqual((pick.source["address"], pick.source["tokens"]), (self.holder, self.tokens))
            answer = call(pick.url + CHATS, {**self.body, **pick.extra_body})
            self.assertEqual(cached(answer), pick.endpoint.reusable_tokens)

    def test_a_request_does_not_wait_for_a_source_that_hangs(self) -> None:
        self.output("pool", "drain", self.holder)
        self.process.send_signal(signal.SIGSTOP)
        self.assertEqual(self.send()["choices"][0]["message"]["content"], self.text)
        truths = call(f"http://{self.other}/debug/truth")
        truths = json.loads(truths) if isinstance(truths, bytes) else truths
        self.assertEqual([each["source"] for each in truths if each["complete"]], [None])


class SharedFolder(WithTiers):
    def test_an_engine_that_has_sent_no_event_is_predicted_to_the_token(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.begin(["--fs-folder", folder.name], "--shared-tier", "disk")
        request: Any = {"messages": self.body["messages"], "candidates": [self.other]}
        wait_for("the files", lambda: any(row.reusable_tokens for row in self.client.score(MODEL, **request).endpoints))
        with self.client.pick(MODEL, **request) as pick:
            self.assertEqual((pick.endpoint.reusable_tokens, pick.source), (self.tokens, None))
            self.assertEqual(cached(call(pick.url + CHATS, self.body)), self.tokens)


if __name__ == "__main__":
    unittest.main()
