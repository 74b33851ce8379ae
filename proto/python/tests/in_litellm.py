"""The plugin inside LiteLLM's proxy and `Router`. Needs `litellm[proxy]`."""

import asyncio
import os
import re
import sys
import tempfile
import unittest
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import yaml

from adapter_engines import ADAPTER, QUALIFIED, start_pool
from agents import assert_scored_as_sent, requests_with_tools
from conversations import ENGINES, REQUESTS, SPEED, chat, talk, text, through_gateway
from fleet import MODEL, Atlas, call, example, free_address, start, start_engines, wait_for
from test_transfers import WithTiers

# LiteLLM would download these tables.
for table in ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "AUTOROUTER_PRESETS", "BLOG_POSTS", "POLICY_TEMPLATES"):
    os.environ[f"LITELLM_LOCAL_{table}"] = "True"

NO_THINKING = {"chat_template_kwargs": {"enable_thinking": False}}


def deployment(engine: str, **params: Any) -> dict[str, Any]:
    params = {"model": f"hosted_vllm/{MODEL}", "api_base": f"http://{engine}/v1", **params}
    return {"model_name": "qwen", "litellm_params": params}


class Proxy(unittest.TestCase):
    def start_proxy(self, with_plugin: bool, change: Callable[[Any], None] = lambda _: None) -> None:
        engines, self.atlas = start_engines(self, ENGINES, SPEED), Atlas(self)
        config = yaml.safe_load(example("litellm.md", "model_list:", self.atlas, engines))
        config["model_list"] += [deployment(engine) for engine in engines[2:]]
        config["general_settings"] = {"master_key": f"sk-{os.urandom(16).hex()}"}
        if not with_plugin:
            del config["litellm_settings"]
        change(config)
        self.engines = engines
        self.start_litellm(config)

    def start_litellm(self, config: Any) -> None:
        import openai

        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "config.yaml").write_text(yaml.safe_dump(config))
        self.log, address = folder / "log", free_address()
        command = [Path(sys.executable).with_name("litellm"), "--config", folder / "config.yaml"]
        command += ["--host", "127.0.0.1", "--port", address.split(":")[1]]
        with self.log.open("w") as log:
            process = start(self, command, env={**os.environ, "KVATLAS_HTTP": self.atlas.url}, stdout=log, stderr=log)
        wait_for("the proxy", lambda: process.poll() is not None or call(f"http://{address}/health/liveliness"), 600)
        self.assertIsNone(process.poll(), self.log.read_text())
        key = config["general_settings"]["master_key"]
        self.client = self.enterContext(openai.OpenAI(base_url=f"http://{address}/v1", api_key=key, max_retries=0))

    def send(self, body: dict[str, Any]) -> Any:
        return self.client.chat.completions.create(**{**body, "model": "qwen"}).model_dump()

    def test_caches_are_found_as_by_the_gateway(self) -> None:
        wanted = through_gateway(self)
        self.start_proxy(with_plugin=False)
        default = talk("LiteLLM by itself", self.send)
        self.start_proxy(with_plugin=True)
        found = talk("LiteLLM with the plugin", self.send)
        self.assertGreater(found, max(default, wanted - 2))
        self.atlas.wait_until_idle()
        wait_for("all results", lambda: len(self.atlas.decisions()) == REQUESTS, 30)

    def test_tools_extra_body_and_regions_on_every_api(self) -> None:
        def change(config: Any) -> None:
            config["router_settings"] = {"enable_pre_call_checks": True, "num_retries": 0}
            config["litellm_settings"]["turn_off_message_logging"] = True
            for each, region in zip(config["model_list"], ("eu", "eu", "us", "us"), strict=True):
                each["litellm_params"] |= {"region_name": region, "extra_body": NO_THINKING}

        def post(path: str, body: Any) -> None:
            self.client.post(path, body={**body, "model": "qwen", "allowed_model_region": "eu"}, cast_to=object)

        self.start_proxy(with_plugin=True, change=change)
        for name, (path, body) in requests_with_tools().items():
            with self.subTest(name):
                engine = assert_scored_as_sent(self, self.atlas, partial(post, path, body), self.engines)
                self.assertIn(engine, self.engines[:2])
        self.assertNotIn("Routing without", self.log.read_text())

    def test_streams_end_and_no_request_fails_without_kvatlas(self) -> None:
        self.start_proxy(with_plugin=True)
        streamed: dict[str, Any] = {**chat(1), "model": "qwen", "stream": True}
        self.assertTrue(list(self.client.chat.completions.create(**streamed)))
        self.atlas.wait_until_idle()
        with self.client.chat.completions.create(**{**streamed, "max_tokens": 50_000}) as abandoned:
            next(abandoned)
            self.assertEqual(sum(self.atlas.load().values()), 1)
        self.atlas.wait_until_idle()
        talk("LiteLLM, KVAtlas killed half way", self.send, self.atlas.process.kill)
        self.assertEqual(self.log.read_text().count("Routing without KVAtlas"), 1)

    def test_an_adapter_answers_under_the_name_of_the_client(self) -> None:
        engines, self.atlas = start_pool(self, "sglang", "sglang")
        config = {
            "model_list": [deployment(engine.address, model=f"hosted_vllm/{ADAPTER}") for engine in engines],
            "litellm_settings": {"callbacks": "kvatlas.litellm.routing"},
            "general_settings": {"master_key": f"sk-{os.urandom(16).hex()}"},
        }
        self.start_litellm(config)

        bodies = {"/chat/completions": chat(1), "/completions": {"prompt": "Hi"}, "/messages": chat(2)}
        for (path, body), stream in product(bodies.items(), (False, True)):
            with self.subTest(path, stream=stream):
                answer = self.client.post(path, body={**body, "model": "qwen", "stream": stream}, cast_to=str)
                self.assertIn(f"weights of {ADAPTER}", answer)
                self.assertEqual(set(re.findall(r'"model": ?"(.*?)"', answer)), {"qwen"})
        self.assertNotIn("Routing without", self.log.read_text())


class Library(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        import litellm
        from kvatlas.litellm import Routing

        self.engines, self.atlas = start_engines(self, 3), Atlas(self)
        litellm.logging_callback_manager._reset_all_callbacks()
        litellm.callbacks.append(Routing(self.atlas.url, timeout=60))
        self.router = litellm.Router

    async def results(self, count: int) -> list[Any]:
        """The oldest first."""
        await asyncio.to_thread(wait_for, f"{count} results", lambda: len(self.atlas.decisions()) == count, 30)
        self.assertEqual(self.atlas.load(), {})
        return [decision["result"] for decision in reversed(self.atlas.decisions())]

    async def test_every_api_stays_with_its_engine(self) -> None:
        router = self.router([deployment(engine) for engine in self.engines])
        calls: list[Any] = [
            lambda: router.acompletion("qwen", chat(1)["messages"], max_tokens=4),
            lambda: router.atext_completion("qwen", text(400, 2), max_tokens=4),
            lambda: router.aresponses(model="qwen", input=text(400, 3), max_output_tokens=16),
            lambda: router.aanthropic_messages(**{**chat(4), "model": "qwen", "system": "Be brief."}),
        ]
        for number, send in enumerate(calls):
            for _ in range(4):
                await send()
            results = await self.results(4 * (number + 1))
            self.assertEqual(len({result["served_by"] for result in results[-4:]}), 1, results[-4:])

    async def test_a_retry_goes_to_another_engine(self) -> None:
        router = self.router([deployment(engine) for engine in self.engines], num_retries=2)
        await router.acompletion("qwen", chat(1)["messages"], max_tokens=4)
        holder = (await self.results(1))[0]["served_by"]
        call(f"http://{holder}/debug/faults", {"fail_containing": "messages"}, "PUT")
        await router.acompletion("qwen", chat(1)["messages"], max_tokens=4)
        _, failed, retried = await self.results(3)
        self.assertEqual((failed["served_by"], failed["status"]), (holder, 500))
        self.assertTrue(retried["complete"])

    async def test_order_and_tags_hold(self) -> None:
        first, second, third = self.engines
        ordered = self.router([deployment(first, order=2), deployment(second, order=1), deployment(third, order=1)])
        self.assertIn(await self.served_by(ordered, 1), (second, third))
        await self.results(1)
        tagged = self.router([deployment(engine, tags=[engine]) for engine in self.engines], enable_tag_filtering=True)
        with self.assertLogs("kvatlas", "WARNING") as logs:
            for engine in self.engines:
                self.assertEqual(await self.served_by(tagged, 1, metadata={"tags": [engine]}), engine)
        self.assertEqual(len(logs.output), 1)

    async def test_only_engines_join_the_pool(self) -> None:
        services = [deployment(engine, model=f"openai/{MODEL}", api_key="none") for engine in self.engines]
        for deployments in (services, [deployment(self.engines[0])]):
            await self.router(deployments).acompletion("qwen", chat(1)["messages"], max_tokens=4)
        self.assertEqual(call(f"{self.atlas.url}/v1/pool")["endpoints"], [])
        marked = self.router([{**each, "model_info": {"kvatlas": True}} for each in services])
        await marked.acompletion("qwen", chat(1)["messages"], max_tokens=4)
        await self.results(1)

    async def test_the_rank_reaches_the_engine(self) -> None:
        router = self.router([deployment(engine) for engine in start_engines(self, 2, ranks=4)])
        for again in (False, True):
            calls = [router.acompletion("qwen", chat(seed)["messages"], max_tokens=4) for seed in range(8)]
            answers = [await each for each in reversed(calls)] if again else await asyncio.gather(*calls)
            await self.results(16 if again else 8)
        self.assertTrue(all(answer.usage.prompt_tokens_details.cached_tokens for answer in answers))

    async def test_a_cancelled_call_leaves_no_load(self) -> None:
        for engine in self.engines:
            call(f"http://{engine}/debug/faults", {"first_token_delay_ms": 600_000}, "PUT")
        router = self.router([deployment(engine) for engine in self.engines])
        task = asyncio.create_task(router.acompletion("qwen", chat(1)["messages"], max_tokens=4))
        await asyncio.to_thread(wait_for, "the pick", self.atlas.load)
        await asyncio.sleep(1)
        task.cancel()
        self.assertFalse((await self.results(1))[0]["complete"])

    async def served_by(self, router: Any, seed: object, **more: Any) -> str:
        answer = await router.acompletion("qwen", chat(seed)["messages"], max_tokens=4, **more)
        return str(answer._hidden_params["api_base"].split("/")[2])

    async def test_the_parameters_of_deployments_and_router_are_scored(self) -> None:
        tools = [{"type": "function", "function": {"name": "now", "parameters": {"type": "object"}}}]
        sglang = {"model": f"openai/{MODEL}", "api_key": "none", "extra_body": NO_THINKING}
        cases: list[tuple[str, dict[str, Any], dict[str, Any]]] = [
            ("chat", {"tools": tools}, {}),
            ("chat", {"litellm_system_prompt": "Be brief."}, {}),
            ("chat", {"additional_drop_params": ["tools"]}, {}),
            ("chat", {"extra_body": {"cache_salt": "team"}}, {}),
            ("chat", {}, {"extra_body": NO_THINKING}),
            ("chat", sglang, {}),
            ("messages", sglang, {}),
            ("messages", {"context_management": {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]}}, {}),
            ("responses", {"use_chat_completions_api": True}, {}),
        ]
        loop = asyncio.get_running_loop()

        def send(router: Any, api: str, body: Any) -> None:
            methods = {"chat": "acompletion", "messages": "aanthropic_messages", "responses": "aresponses"}
            asyncio.run_coroutine_threadsafe(getattr(router, methods[api])(model="qwen", **body), loop).result()

        for number, (api, params, defaults) in enumerate(cases):
            with self.subTest(api, params=params, defaults=defaults), self.assertNoLogs("kvatlas", "WARNING"):
                deployments = [deployment(each, **params) | {"model_info": {"kvatlas": True}} for each in self.engines]
                router = self.router(deployments, default_litellm_params=defaults)
                again = partial(send, router, api, requests_with_tools(number)[api][1])
                await asyncio.to_thread(assert_scored_as_sent, self, self.atlas, again, self.engines)

    async def test_prompts_that_a_callback_changes_are_matched_by_text(self) -> None:
        import litellm
        from litellm.integrations.custom_logger import CustomLogger

        class Preamble(CustomLogger):  # type: ignore[misc]
            async def async_pre_call_deployment_hook(self, kwargs: Any, call_type: Any) -> Any:
                return {**kwargs, "messages": [{"role": "system", "content": "Be brief."}, *kwargs["messages"]]}

        litellm.callbacks.append(Preamble())
        router = self.router([deployment(engine) for engine in self.engines])
        with self.assertLogs("kvatlas", "WARNING") as logs:
            first = {seed: await self.served_by(router, seed) for seed in range(9)}
            await asyncio.sleep(6)  # Longer than `epp.speculation`.
            self.assertEqual({seed: await self.served_by(router, seed) for seed in reversed(first)}, first)
        (warning,) = logs.output
        self.assertIn("`messages`", warning)

    async def test_messages_that_pass_through_are_matched_by_text(self) -> None:
        native = {"supported_endpoints": ["/v1/messages"]}
        router = self.router([deployment(engine) | {"model_info": dict(native)} for engine in self.engines])
        with self.assertLogs("kvatlas", "WARNING") as logs:
            for _ in range(4):
                await router.aanthropic_messages(model="qwen", **requests_with_tools()["messages"][1])
        self.assertEqual(len({result["served_by"] for result in await self.results(4)}), 1)
        self.assertEqual(len(logs.output), 1)

    async def test_other_callbacks_do_not_see_the_dry_run(self) -> None:
        import litellm
        from litellm.integrations.custom_logger import CustomLogger

        seen = []

        class Recorder(CustomLogger):  # type: ignore[misc]
            def log_pre_api_call(self, *_: Any, **__: Any) -> None:
                seen.append("request")

            def log_failure_event(self, *_: Any, **__: Any) -> None:
                seen.append("failure")

        litellm.callbacks.append(Recorder())
        router = self.router([deployment(engine) for engine in self.engines])
        await self.served_by(router, 1)
        await router.atext_completion("qwen", text(400, 2), max_tokens=4)
        await router.aanthropic_messages(model="qwen", **requests_with_tools()["messages"][1])
        await self.results(3)
        self.assertEqual(seen, ["request"] * 3)

    async def test_an_overruled_pick_is_withdrawn(self) -> None:
        """The plugin stands back for the rules that it knows, so the test plays a rule that it does not."""
        import litellm

        plugin, request = litellm.callbacks[0], {**chat(1), "metadata": {"model_group": "qwen"}}
        router = self.router([deployment(engine) for engine in self.engines])
        self.assertTrue(await plugin.async_preferred_deployment_id("qwen", router.model_list, None, request))
        with self.assertLogs("kvatlas", "WARNING"):
            await plugin.async_pre_call_deployment_hook({**request, "model_info": {"id": "another"}}, None)
        self.assertFalse((await self.results(1))[0]["complete"])

    async def test_session_affinity_holds(self) -> None:
        deployments = [deployment(engine) for engine in self.engines]
        router = self.router(deployments, optional_pre_call_checks=["session_affinity"])
        served_by = {await self.served_by(router, seed, metadata={"session_id": "one"}) for seed in range(9)}
        self.assertEqual(served_by, {(await self.results(9))[0]["served_by"]})

    async def test_a_filter_after_the_plugin_holds(self) -> None:
        import litellm
        from litellm.integrations.custom_logger import CustomLogger

        class NotTheFirst(CustomLogger):  # type: ignore[misc]
            async def async_filter_deployments(self, healthy_deployments: list[Any], **_: Any) -> list[Any]:
                return healthy_deployments[1:]

        litellm.callbacks.append(NotTheFirst())
        router = self.router([deployment(engine) for engine in self.engines], num_retries=0)
        self.assertNotIn(self.engines[0], [await self.served_by(router, seed) for seed in range(9)])
        self.assertTrue(all(result["complete"] for result in await self.results(9)))

    async def test_the_first_prompt_caching_check_chooses(self) -> None:
        import litellm

        router = self.router([deployment(each) for each in self.engines], optional_pre_call_checks=["prompt_caching"])
        self.assertEqual(await self.served_by(router, 1), (await self.results(1))[0]["served_by"])

        litellm.callbacks.reverse()
        with self.assertLogs("kvatlas", "WARNING") as logs:
            await self.served_by(router, 2)
        self.assertIn("`prompt_caching`", logs.output[0])

    async def test_the_filter_of_a_subclass_holds(self) -> None:
        import litellm
        from kvatlas.litellm import Routing

        class OnlyTheLast(Routing):  # type: ignore[misc]
            async def async_filter_deployments(self, *arguments: Any, **_: Any) -> list[Any]:
                return list(arguments[1][-1:])

        litellm.callbacks[0] = OnlyTheLast(self.atlas.url)
        router = self.router([deployment(each) for each in self.engines])
        self.assertEqual({await self.served_by(router, seed) for seed in range(5)}, {self.engines[-1]})

    async def test_a_key_of_the_caller_overrules_no_pick(self) -> None:
        router = self.router([deployment(each) for each in self.engines])
        with self.assertNoLogs("kvatlas", "WARNING"):
            await self.served_by(router, 1, api_key="own")
        self.assertTrue((await self.results(1))[0]["complete"])

    async def test_equal_prompts_pass_full_deployments(self) -> None:
        for engine in self.engines:
            call(f"http://{engine}/debug/faults", {"first_token_delay_ms": 3000}, "PUT")
        for params, settings in [({"max_parallel_requests": 2}, {}), ({}, {"default_max_parallel_requests": 2})]:
            router = self.router([deployment(each, **params) for each in self.engines], num_retries=0, **settings)
            served_by = await asyncio.gather(*(self.served_by(router, 1) for _ in range(6)))
            self.assertCountEqual(served_by, self.engines * 2)
            await asyncio.to_thread(self.atlas.wait_until_idle)

    async def test_a_call_that_litellm_refuses_leaves_no_load(self) -> None:
        import litellm

        deployments = [deployment(engine, tags=["paid"]) for engine in self.engines]
        router = self.router(deployments, enable_tag_filtering=True, num_retries=0)
        with self.assertRaisesRegex((ValueError, *litellm.LITELLM_EXCEPTION_TYPES), "tag"):
            await self.served_by(router, 1, metadata={"tags": ["free"]})
        self.assertFalse((await self.results(1))[0]["complete"])


class AdapterNames(unittest.IsolatedAsyncioTestCase):
    def start_router(self, kinds: tuple[str, ...], name: str = ADAPTER, **settings: Any) -> Any:
        import litellm
        from kvatlas.litellm import Routing

        self.engines, self.atlas = start_pool(self, *kinds)
        litellm.logging_callback_manager._reset_all_callbacks()
        litellm.callbacks.append(Routing(self.atlas.url, timeout=60))
        deployments = [deployment(engine.address, model=f"hosted_vllm/{name}") for engine in self.engines]
        return litellm.Router(deployments, **{"num_retries": 0, **settings})

    async def assert_adapter_answers(self, request: Awaitable[Any]) -> None:
        answer = await request
        parts = [part async for part in answer] if hasattr(answer, "__aiter__") else [answer]
        self.assertIn(f"weights of {ADAPTER}", str(parts))

    async def test_each_kind_of_engine_gets_its_name_on_every_api(self) -> None:
        for kind, name in (("sglang", ADAPTER), ("vllm", QUALIFIED)):
            router = self.start_router((kind, kind), name)
            calls = {
                "chat": partial(router.acompletion, "qwen", chat(1)["messages"]),
                "completion": partial(router.atext_completion, "qwen", "Hi"),
                "messages": partial(router.aanthropic_messages, **{**chat(2), "model": "qwen"}),
            }
            for (api, send), stream in product(calls.items(), (False, True)):
                with self.subTest(kind, api=api, stream=stream), self.assertNoLogs("kvatlas", "WARNING"):
                    await self.assert_adapter_answers(send(stream=stream))

    async def test_responses_for_an_adapter_go_to_vllm(self) -> None:
        router = self.start_router(("sglang", "sglang", "vllm"))
        for seed in range(8):
            await self.assert_adapter_answers(router.aresponses(model="qwen", input=text(400, seed)))

    async def test_a_call_that_the_base_model_would_answer_fails(self) -> None:
        import litellm

        for name, refusal in ((ADAPTER, litellm.BadRequestError), ("mistyped", litellm.NotFoundError)):
            router = self.start_router(("sglang", "sglang"), name)
            with self.subTest(name), self.assertRaises(refusal):
                await router.aresponses(model="qwen", input="Hi")
            self.assertEqual([engine.requested_models for engine in self.engines], [[], []])

    async def test_a_response_for_an_adapter_at_sglang_also_fails_if_it_is_matched_by_text(self) -> None:
        import litellm

        router = self.start_router(("sglang", "sglang"))
        plugin: Any = next(each for each in litellm.callbacks if hasattr(each, "_by_text_until"))
        plugin._by_text_until["qwen", "responses"] = float("inf")

        with self.assertRaises(litellm.BadRequestError):
            await router.aresponses(model="qwen", input="Hi")

    async def test_responses_that_become_chats_get_the_adapter_at_sglang(self) -> None:
        import litellm

        self.start_router(("sglang", "sglang"))
        params = {"model": f"openai/{ADAPTER}", "api_key": "none", "use_chat_completions_api": True}
        deployments = [deployment(each.address, **params) | {"model_info": {"kvatlas": True}} for each in self.engines]
        router = litellm.Router(deployments)

        await self.assert_adapter_answers(router.aresponses(model="qwen", input="Hi"))
        await self.assert_adapter_answers(router.aanthropic_messages(**{**chat(1), "model": "qwen"}))

    async def test_a_retry_at_the_only_other_engine_gets_its_name(self) -> None:
        for name in (ADAPTER, QUALIFIED):
            router = self.start_router(("vllm", "sglang"), name, num_retries=2)
            await self.assert_adapter_answers(router.acompletion("qwen", chat(1)["messages"]))
            (holder,) = [engine for engine in self.engines if engine.requested_models]

            holder.is_failing = True
            await self.assert_adapter_answers(router.acompletion("qwen", chat(1)["messages"]))

            self.assertEqual(len(holder.requested_models), 2)
            names = [set(engine.requested_models) for engine in self.engines]
            self.assertEqual(names, [{ADAPTER}, {QUALIFIED}])

    async def test_later_turns_of_a_session_get_the_name(self) -> None:
        router = self.start_router(("sglang", "sglang"), optional_pre_call_checks=["session_affinity"])
        for seed in range(3):
            turn = router.acompletion("qwen", chat(seed)["messages"], metadata={"session_id": "one"})
            await self.assert_adapter_answers(turn)

    async def test_only_the_picked_engine_and_model_are_renamed(self) -> None:
        import litellm

        router = self.start_router(("sglang", "sglang"))
        plugin, request = litellm.callbacks[0], {**chat(1), "metadata": {"model_group": "qwen"}}
        preferred = await plugin.async_preferred_deployment_id("qwen", router.model_list, None, request)
        other, picked = sorted(router.model_list, key=lambda each: each["model_info"]["id"] == preferred)

        async def sent_model(params: dict[str, Any]) -> Any:
            return (await plugin.async_pre_call_deployment_hook({**request, **params}, None))["model"]

        self.assertEqual(await sent_model(picked["litellm_params"]), f"hosted_vllm/{QUALIFIED}")
        self.assertEqual(await sent_model(other["litellm_params"]), f"hosted_vllm/{ADAPTER}")
        self.assertEqual(await sent_model({**picked["litellm_params"], "model": "openai/judge"}), "openai/judge")


class Sources(WithTiers, unittest.IsolatedAsyncioTestCase):
    async def drained_and_sent(self, **fields: Any) -> Any:
        import litellm
        from kvatlas.litellm import Routing

        self.begin(["--p2p-port", 0], "--fetch", "--set", "epp.policy.prefill_rate=1000")
        litellm.logging_callback_manager._reset_all_callbacks()
        litellm.callbacks.append(Routing(self.atlas.url, timeout=60))
        router = litellm.Router([deployment(self.holder), deployment(self.other)])
        self.output("pool", "drain", self.holder)
        answer = await router.acompletion("qwen", self.body["messages"], max_tokens=4, **fields)
        await asyncio.to_thread(wait_for, "the results", lambda: len(self.atlas.decisions()) == 2, 30)
        return answer

    async def test_the_source_reaches_the_engine(self) -> None:
        answer = await self.drained_and_sent(extra_body={"top_k": 1})
        self.assertEqual(answer.usage.prompt_tokens_details.cached_tokens, self.tokens)

    async def test_a_request_with_its_own_field_gets_no_source(self) -> None:
        await self.drained_and_sent(extra_body={"kv_transfer_params": {"own": True}})
        self.assertEqual([each["source"] for each in self.atlas.decisions()], [None, None])


if __name__ == "__main__":
    unittest.main()
