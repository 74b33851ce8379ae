"""The plugin inside Ray Serve. Needs `ray[serve]`."""

import local_ray  # isort: skip

import asyncio
import unittest
from types import SimpleNamespace
from typing import Any

import yaml
from ray import serve

from adapter_engines import ADAPTER, QUALIFIED, start_pool
from conversations import ENGINES, REQUESTS, SPEED, chat, talk, through_gateway
from fleet import Atlas, call, example, start_engines, wait_for


class Replica:
    """Stands for `LLMServer`, whose vLLM needs a model."""

    def __init__(self, engines: list[str], names_engine: bool) -> None:
        self.engine, self.names_engine = engines[serve.get_replica_context().rank.rank], names_engine

    async def record_replica_metadata(self) -> dict[str, str]:
        return {"kvatlas_endpoint": self.engine} if self.names_engine else {}

    async def __call__(self, body: Any) -> Any:
        return await asyncio.to_thread(call, f"http://{self.engine}/v1/chat/completions", dict(body))

    @serve.multiplexed(max_num_models_per_replica=2)  # type: ignore[untyped-decorator]
    async def load_adapter(self, name: str) -> str:
        body = {"lora_name": name, "lora_path": f"/adapters/{name}"}
        await asyncio.to_thread(call, f"http://{self.engine}/v1/load_lora_adapter", body)
        return name

    async def with_adapter(self, _: Any, seconds: float) -> str:
        await self.load_adapter(serve.get_multiplexed_model_id())
        await asyncio.sleep(seconds)
        return str(self.engine)

    async def engine_of(self, _: Any) -> str:
        return str(self.engine)


class Ingress:
    def __init__(self, replicas: Any) -> None:
        self.replicas = replicas

    async def __call__(self, bodies: list[Any]) -> Any:
        return await asyncio.gather(*(self.replicas.remote(body) for body in bodies))


def setUpModule() -> None:
    local_ray.start_ray()
    serve.start(proxy_location="Disabled")
    unittest.addModuleCleanup(serve.shutdown)


class Serve(unittest.TestCase):
    def replicas(self, with_plugin: bool = True, names_engine: bool = True, **options: Any) -> Any:
        self.engines, self.atlas = start_engines(self, ENGINES, SPEED), Atlas(self)
        options = {"num_replicas": ENGINES, "max_ongoing_requests": 100, **options}
        if with_plugin:
            options |= yaml.safe_load(example("ray-serve.md", "request_router_config:", self.atlas))
        return serve.deployment(Replica, ray_actor_options={"num_cpus": 0}, **options).bind(self.engines, names_engine)

    def deploy(self, application: Any) -> None:
        name = f"on-{self.atlas.url.rpartition(':')[2]}"
        self.handle = serve.run(application, name=name, route_prefix=None, logging_config={"enable_access_log": False})
        self.addCleanup(serve.delete, name)

    def send(self, body: dict[str, Any]) -> Any:
        return self.handle.remote(body).result(timeout_s=120)

    def test_caches_are_found_as_by_the_gateway(self) -> None:
        wanted = through_gateway(self)
        self.deploy(self.replicas(with_plugin=False))
        default = talk("Ray Serve by itself", self.send)
        self.doCleanups()
        self.deploy(self.replicas())
        self.assertGreater(talk("Ray Serve with the plugin", self.send), max(default, wanted - 2))
        self.atlas.wait_until_idle()
        wait_for("all results", lambda: len(self.atlas.decisions()) == REQUESTS, 30)

    def test_replicas_without_an_address_are_left_to_ray(self) -> None:
        self.deploy(self.replicas(names_engine=False, num_replicas=1))
        with self.assertLogs("kvatlas", "WARNING") as logs:
            for seed in range(3):
                self.assertTrue(self.send(chat(seed))["choices"])
        (warning,) = logs.output
        self.assertIn("kvatlas_endpoint", warning)

    def test_no_request_fails_without_kvatlas(self) -> None:
        self.deploy(self.replicas())
        with self.assertLogs("kvatlas", "WARNING") as logs:
            talk("Ray Serve, KVAtlas killed half way", self.send, self.atlas.process.kill)
        self.assertEqual(len(logs.output), 1)

    def test_calls_of_one_request_pass_full_replicas(self) -> None:
        replicas = self.replicas(max_ongoing_requests=1)
        self.deploy(serve.deployment(Ingress, ray_actor_options={"num_cpus": 0}).bind(replicas))
        answers = self.handle.remote([chat(seed) for seed in range(20)]).result(timeout_s=120)
        self.assertEqual(len(answers), 20)
        self.atlas.wait_until_idle()
        self.assertTrue(self.atlas.decisions())

    def test_an_adapter_spreads_only_under_load(self) -> None:
        """KVAtlas does not see the first request, so it has no proof that the engines load adapters on demand."""
        self.deploy(self.replicas())
        method = self.handle.options(method_name="with_adapter", multiplexed_model_id="sql")
        holder = method.remote("no body", 2).result(timeout_s=120)
        self.assertEqual({method.remote(chat(seed), 0).result(timeout_s=120) for seed in range(8)}, {holder})

        burst = [method.remote(chat(seed), 5) for seed in range(40)]
        served_by = [each.result(timeout_s=120) for each in burst]
        self.assertLessEqual(served_by.count(holder), 20, served_by)
        self.atlas.wait_until_idle()

    def test_an_adapter_name_that_sglang_ignores_fails_its_request(self) -> None:
        (engine,), self.atlas = start_pool(self, "sglang")
        options = yaml.safe_load(example("ray-serve.md", "request_router_config:", self.atlas))
        replicas = serve.deployment(Replica, ray_actor_options={"num_cpus": 0}, **options)
        self.deploy(replicas.bind([engine.address], True))

        with self.assertNoLogs("kvatlas", "WARNING"):
            self.assertIn(f"weights of {ADAPTER}", str(self.send({**chat(1), "model": QUALIFIED})))

        for seed in range(3):
            with self.assertRaisesRegex(Exception, f"`{QUALIFIED}`"):
                self.send({**chat(seed), "model": ADAPTER})

        self.assertIn(f"weights of {ADAPTER}", str(self.send({**chat(2), "model": QUALIFIED})))
        self.assertEqual(engine.requested_models, [QUALIFIED] * 2)

    def test_a_dropped_selection_leaves_no_load(self) -> None:
        async def choose() -> None:
            async with self.handle.choose_replica(chat(1)):
                pass

        self.deploy(self.replicas(num_replicas=1))
        asyncio.run(choose())
        wait_for("the result", self.atlas.decisions, 30)
        self.assertEqual(self.atlas.load(), {})

    def test_a_choice_without_a_call_finds_the_cache(self) -> None:
        """The calls of Ray's ingress for direct streaming."""

        async def choose(body: dict[str, Any]) -> str:
            async with self.handle.choose_replica(SimpleNamespace(**body), _reserve=False) as selection:
                return str(selection.replica_metadata["kvatlas_endpoint"])

        self.deploy(self.replicas())
        for seed in range(4):
            engine = asyncio.run(choose(chat(seed)))
            call(f"http://{engine}/v1/chat/completions", chat(seed))
            self.assertEqual(asyncio.run(choose(chat(seed))), engine)
        self.assertIn(self.handle.engine_of.remote("no body").result(timeout_s=120), self.engines)


if __name__ == "__main__":
    unittest.main()
