"""The plugin behind verl's `LLMServerClient`, and token ids of numpy and torch. Needs `verl` and `torch`."""

import local_ray  # isort: skip

import asyncio
import random
import tempfile
import unittest
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import kvatlas
import numpy
import ray
import torch
from kvatlas.verl import Router
from omegaconf import OmegaConf
from verl.workers.rollout.llm_server import LLMServerClient
from verl.workers.rollout.router import get_router_handle

from conversations import ENGINES, SPEED
from fleet import MODEL, Atlas, call, example, start_engines, wait_for

GROUPS, SAMPLES, TURNS = 32, 8, 2


class Server:
    """Stands for verl's actor around vLLM."""

    def __init__(self, engine: str) -> None:
        self.engine = engine

    def generate(self, prompt_ids: list[int], **_: Any) -> Any:
        body = {"model": MODEL, "prompt": prompt_ids, "max_tokens": 32}
        usage = call(f"http://{self.engine}/v1/completions", body)["usage"]
        return SimpleNamespace(engine=self.engine, usage=usage, extra_fields={})


class Rollouts(unittest.TestCase):
    logs: Path

    @classmethod
    def setUpClass(cls) -> None:
        cls.logs = local_ray.start_ray()

    def start(self, with_plugin: bool, events: bool = False, metrics: bool = False) -> None:
        """By default the engines are like verl's."""
        self.engines, self.atlas = start_engines(self, ENGINES, SPEED, events=events, metrics=metrics), Atlas(self)
        file = Path(self.enterContext(tempfile.TemporaryDirectory())) / "router.yaml"
        file.write_text(example("verl.md", "router_class:", self.atlas))
        server = ray.remote(num_cpus=0, max_concurrency=GROUPS * SAMPLES)(Server)
        servers = {engine: server.remote(engine) for engine in self.engines}
        self.router = get_router_handle(servers, str(file) if with_plugin else None)
        config = OmegaConf.create({"actor_rollout_ref": {"rollout": {"name": "vllm"}}})
        self.client = LLMServerClient(config, self.router)

    def roll_out(self, name: str, after_first_answer: Callable[[], None] = lambda: None) -> list[set[str]]:
        """Returns the engines of each group. All samples start at once, and have a second turn."""

        async def sample(group: int) -> list[Any]:
            request_id, prompt, outputs = uuid4().hex, random.Random(group).choices(range(300, 4000), k=2000), []
            for _ in range(TURNS):
                outputs.append(await self.client.generate(request_id, prompt_ids=prompt, sampling_params={}))
                prompt = prompt + random.Random(request_id).choices(range(300, 4000), k=100)
                after_first_answer()
            return outputs

        async def step() -> list[list[Any]]:
            return await asyncio.gather(*(sample(number // SAMPLES) for number in range(GROUPS * SAMPLES)))

        outputs = [output for turns in asyncio.run(step()) for output in turns]
        size = SAMPLES * TURNS
        groups = [{output.engine for output in outputs[first : first + size]} for first in range(0, len(outputs), size)]
        cached = sum(output.usage["prompt_tokens_details"]["cached_tokens"] for output in outputs)
        self.cached = 100 * cached / sum(output.usage["prompt_tokens"] for output in outputs)
        self.busiest = 100 * max(Counter(output.engine for output in outputs).values()) / len(outputs)
        together = sum(len(engines) == 1 for engines in groups)
        print(f"\n{name}: {self.cached:.1f} % of prompt tokens cached, {together} of {GROUPS} groups on one engine,")
        print(f"{self.busiest:.1f} % of requests at the busiest engine, no request failed", flush=True)
        return groups

    def test_the_samples_of_a_prompt_meet(self) -> None:
        self.start(with_plugin=False)
        self.roll_out("verl by itself")
        default = self.cached
        for events, metrics in [(False, False), (False, True), (True, True)]:
            self.doCleanups()
            self.start(with_plugin=True, events=events, metrics=metrics)
            self.roll_out(f"verl with the plugin, {events=}, {metrics=}")
            self.assertGreater(self.cached, max(default, 85))
            self.assertLess(self.busiest, 33)
            self.atlas.wait_until_idle()
            self.assertEqual(ray.get(self.router.get_total_inflight.remote()), 0)

    def test_no_request_fails_without_kvatlas(self) -> None:
        self.start(with_plugin=True)
        ray.get(self.router.remove_servers.remote(self.engines[:1]))
        groups = self.roll_out("verl on three engines, KVAtlas killed", self.atlas.process.kill)
        self.assertEqual(set().union(*groups), set(self.engines[1:]))
        logged = "".join(file.read_text() for file in self.logs.glob("worker-*.err"))
        self.assertEqual(logged.count(f"Routing without KVAtlas: {self.atlas.url}"), 1)
        ray.get(self.router.remove_servers.remote(self.engines))
        # verl's asynchronous trainer waits when it reads this text.
        with self.assertRaisesRegex(RuntimeError, "No available servers in load balancer"):
            ray.get(self.router.acquire_server.remote("request", prompt_ids=[1]))


class Rebalancing(unittest.IsolatedAsyncioTestCase):
    def start(self, events: bool) -> None:
        self.engines = start_engines(self, 8, events=events, metrics=events)
        self.atlas = Atlas(self, flags=["--set", "epp.speculation=1s"])
        self.router = Router(dict.fromkeys(self.engines[:2]), {"url": self.atlas.url, "timeout": 60})
        self.prompts = {str(seed): random.Random(seed).choices(range(300, 4000), k=4000) for seed in range(32)}

    async def turn(self) -> dict[str, str]:
        """The server of each rollout."""
        names = random.sample(list(self.prompts), len(self.prompts))
        chosen = await asyncio.gather(*(self.router.acquire_server(name, self.prompts[name]) for name in names))
        servers = {name: server for name, (server, _) in zip(names, chosen, strict=True)}
        for name, server in servers.items():
            Server(server).generate(self.prompts[name])
            self.router.release_server(server, name)
            self.prompts[name] += [7] * 50

        self.atlas.wait_until_idle()
        await asyncio.sleep(2)  # Speculative routes would hide a match that events do not have.
        return servers

    async def test_rollouts_spread_and_then_stay(self) -> None:
        for events in (False, True):
            self.start(events)
            await self.turn()
            for count in (4, 8):
                with self.subTest(events=events, servers=count):
                    self.router.add_servers(dict.fromkeys(self.engines[count // 2 : count]))
                    self.assertEqual(self.router.clear_sticky_cache()["cleared_entries"], len(self.prompts))
                    for engine in self.engines:
                        call(f"http://{engine}/reset_prefix_cache", {})

                    spread = await self.turn()
                    self.assertLessEqual(max(Counter(spread.values()).values()), 1.5 * len(spread) / count)
                    self.assertEqual(await self.turn(), spread)

    async def test_a_cancelled_request_leaves_no_load(self) -> None:
        self.start(events=False)
        request = asyncio.create_task(self.router.acquire_server("0", self.prompts["0"]))
        await asyncio.sleep(0)
        request.cancel()
        await asyncio.to_thread(wait_for, "the result", self.atlas.decisions, 30)
        self.assertEqual(self.atlas.load(), {})


class Arrays(unittest.TestCase):
    def test_token_ids_arrive_unchanged(self) -> None:
        client = self.enterContext(kvatlas.Client(Atlas(self).url, timeout=60))
        ids = [0, 1, 255, 256, 70_000, 2**31 - 1]
        arrays = [numpy.array(ids, kind) for kind in ("int32", "int64", "uint32", ">i8")]
        for tokens in [*arrays, numpy.repeat(ids, 2)[::2], list(arrays[0]), torch.tensor(ids), torch.tensor([ids])]:
            self.assertEqual(client.score(MODEL, tokens=tokens, include_token_ids=True).token_ids, ids)
        for wrong in [numpy.array([-1]), numpy.array([2**32]), torch.ones(3), torch.tensor([ids, ids]), numpy.int8(1)]:
            with self.assertRaises(kvatlas.Error) as raised:
                client.score(MODEL, tokens=wrong)
            self.assertEqual(raised.exception.field, "tokens")


if __name__ == "__main__":
    unittest.main()
