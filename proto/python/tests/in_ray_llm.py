"""The plugin behind Ray's HAProxy and `LLMRouter`, with the manual's variables and file.

Needs `ray[serve]` and `pyarrow`.
"""

import local_ray  # isort: skip

import os
import re
import unittest
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import yaml
from fastapi import FastAPI, Request, Response

from agents import assert_scored_as_sent, requests_with_tools
from conversations import SPEED, chat, talk
from fleet import MODEL, Atlas, call, code_block, example, start_engines, wait_for

GUIDE = "ray-serve.md"
FORWARD_BODY = "RAY_SERVE_INGRESS_REQUEST_ROUTER_FORWARD_BODY"
# `build_openai_app` gives a deployment this router unless its configuration names one.
DEFAULT_ROUTER = {"request_router_class": "ray.serve.experimental.round_robin_router.RoundRobinRouter"}

# Ray reads its variables when it is imported.
os.environ.update(re.findall(r"export (\w+)=(.*)", code_block(GUIDE, "export RAY_SERVE_")))
for wait in ("PROXY_READY_CHECK", "PROXY_HEALTH_CHECK", "HAPROXY_STARTUP", "HAPROXY_INGRESS_REQUEST_ROUTER"):
    os.environ[f"RAY_SERVE_{wait}_TIMEOUT_S"] = "200"

routes = FastAPI()


class Replica:
    """Stands for `LLMServer`, which serves all of vLLM's routes at the replica's port."""

    def __init__(self, engines: list[str]) -> None:
        from ray import serve

        self.engine = aiohttp.ClientSession(f"http://{engines[serve.get_replica_context().rank.rank]}")

    @routes.api_route("/{path:path}", methods=["GET", "POST"])  # type: ignore[untyped-decorator]
    async def forward(self, path: str, request: Request) -> Response:
        async with self.engine.request(request.method, f"/{path}", data=await request.body()) as answer:
            return Response(await answer.read(), answer.status, media_type=answer.content_type)


class Cluster(unittest.TestCase):
    logs: Path
    forwards_body = os.environ[FORWARD_BODY]

    @classmethod
    def setUpClass(cls) -> None:
        import ray
        from ray import serve

        os.environ[FORWARD_BODY] = cls.forwards_body
        cls.logs = local_ray.start_ray()
        cls.addClassCleanup(ray.shutdown)
        cls.addClassCleanup(serve.shutdown)

    def deploy(self, leave_out: tuple[str, ...] = (), **changed_options: Any) -> None:
        """Builds the application as `build_openai_app` does. `leave_out` names fields of the manual's `LLMConfig`."""
        from ray import serve
        from ray.llm._internal.serve.core.ingress.router import LLMRouter

        self.atlas = Atlas(self)
        (application,) = yaml.safe_load(example(GUIDE, "applications:", self.atlas))["applications"]
        config = {name: value for name, value in application["args"]["llm_configs"][0].items() if name not in leave_out}
        options = config["deployment_config"] | changed_options

        events = "kv_events_config" in config.get("engine_kwargs", {})
        metrics = not config.get("log_engine_metrics", True)
        self.engines = start_engines(self, options["num_replicas"], SPEED, events=events, metrics=metrics)

        common = {"ray_actor_options": {"num_cpus": 0}, "max_ongoing_requests": 1000, "health_check_timeout_s": 200}
        replicas = serve.deployment(serve.ingress(routes)(Replica), **common, **options).bind(self.engines)
        router = serve.deployment(LLMRouter, **common).bind(server=replicas)
        self.name = f"on-{self.atlas.url.rpartition(':')[2]}"
        self.url = f"http://127.0.0.1:8000{application['route_prefix']}/v1"
        serve.run(
            replicas._with_ingress_request_router(router), name=self.name, route_prefix=application["route_prefix"]
        )
        self.addCleanup(serve.delete, self.name)

        # For a moment HAProxy serves without asking the router.
        wait_for("a call of the router", lambda: self.send(chat("first")) and self.is_router_called())

    def send(self, body: Any, path: str = "/chat/completions") -> Any:
        return call(self.url + path, {**body, "model": MODEL})

    def is_router_called(self) -> bool:
        return any("POST" in log.read_text() for log in self.logs.glob(f"serve/*{self.name}_LLMRouter*"))

    def warnings(self) -> list[str]:
        """Without timeouts, which depend on the machine."""
        logs = (file.read_text(errors="replace") for file in self.logs.glob("worker-*.err"))
        lines = [line for log in logs if self.name in log for line in re.findall("Routing without .*", log)]
        return [line for line in lines if "`timeout`" not in line]


class ByTheManual(Cluster):
    def test_caches_are_found(self) -> None:
        self.deploy(request_router_config=DEFAULT_ROUTER)
        default = talk("Ray Serve LLM by itself", self.send)
        self.doCleanups()

        self.deploy()
        self.assertGreater(talk("Ray Serve LLM with the plugin", self.send), max(default, 75))
        self.atlas.wait_until_idle()
        self.assertEqual(self.warnings(), [])

    def test_every_api_is_scored_as_the_engine_renders_it(self) -> None:
        self.deploy(num_replicas=2)
        self.atlas.wait_until_idle()
        wait_for("the first result", self.atlas.decisions, 30)
        for name, (path, body) in requests_with_tools().items():
            with self.subTest(name):
                assert_scored_as_sent(self, self.atlas, partial(self.send, body, path), self.engines)
        self.assertEqual(self.warnings(), [])

    def test_engines_without_metrics_and_events_are_named(self) -> None:
        self.deploy(leave_out=("log_engine_metrics", "engine_kwargs"), num_replicas=1)
        wait_for("two warnings", lambda: len(self.warnings()) == 2, 60)
        self.assertRegex(" ".join(self.warnings()), "log_engine_metrics.*kv_events_config")


class WithoutBodies(Cluster):
    forwards_body = "0"

    def test_one_warning_names_the_variable(self) -> None:
        self.deploy(num_replicas=1)
        for seed in range(3):
            self.assertTrue(self.send(chat(seed))["choices"])
        (warning,) = self.warnings()
        self.assertIn(f"{FORWARD_BODY}=1", warning)


if __name__ == "__main__":
    unittest.main()
