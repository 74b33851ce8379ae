"""KVAtlas's processes for one run: one gateway, `kvatlas standalone`, or two gateways on the replicated store."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from random import Random

from loadtest.harness.deployment import Deployment
from loadtest.harness.processes import Failure, FreePorts, Server, ask, call
from loadtest.real_engines.outcome.cells import Cell
from loadtest.real_engines.outcome.clock import now
from loadtest.real_engines.outcome.pictures import picture_url
from loadtest.real_engines.outcome.prompts import CHAT_TEMPLATE, END_OF_REASONING, message, render, with_picture
from loadtest.real_engines.outcome.results import Predictions, Run
from loadtest.real_engines.releases.layouts import MODELS
from loadtest.real_engines.releases.play_layout import MODEL, model_flag
from loadtest.real_engines.releases.recordings import Json
from loadtest.real_engines.releases.vllm_engine import model_config

# KVAtlas reads the engines' models and versions at this interval.
SETTLE_SECONDS = 2
PATIENCE_POLLS = 400
POLL_SECONDS = 0.25
DECISIONS_PATH = "/v1/decisions?limit=1000"


class Gateways:
    """Calls to KVAtlas run in threads, because the engines must go on in the event loop."""

    def __init__(self, run: Run, engines: list[str]) -> None:
        # Those of the gateways that take requests.
        self.addresses: list[str] = []
        # When each restart ended.
        self.restarted_at: list[float] = []
        # On a loopback address of its own, no other run or connection takes the port of a process that restarts.
        self.ports = FreePorts(str(IPv4Address("127.64.0.0") + os.getpid()))
        # Where a single process listens.
        self.grpc = self.ports.take()
        self.ext_proc = self.ports.take()
        self.scorer_addresses = [self.grpc]

        self._run = run
        self._engines = engines
        self._model = write_model(run.folder / "model", run.cell)
        self._settings = {"epp.endpoints": engines, **slowed_settings(run.slowdown)}

        self.servers: list[Server] = []
        self._nodes: list[Server] = []
        self._scorers: list[Server] = []
        # `kvatlas standalone` counts as a gateway, since it has the pool and the decisions.
        self._gateways: list[Server] = []
        if run.cell.is_replicated:
            self._plan_replicated()
        else:
            self._plan_single()

    @property
    def url(self) -> str:
        """Of the first scorer."""
        return f"http://{self._scorers[0].address}"

    async def start(self, indexed_ranks: int) -> None:
        await start_servers(self.servers)
        await wait_until("the engines in every pool", self._are_engines_up)
        await wait_until("the engines in the index", lambda: len(self.trusts()) >= indexed_ranks)
        for scorer in self._scorers:
            if not self._run.cell.has("slow-tokens"):
                await asyncio.to_thread(check_template, scorer)
            if self._run.cell.traffic == "pictures":
                await asyncio.to_thread(check_picture, scorer)

    async def add_engines(self, engines: list[str]) -> None:
        """Returns when the single process has them as `up`."""
        self._engines = [*self._engines, *engines]
        commands = [[str(self._run.kvatlas), "pool", "add", engine, "--http", self.url] for engine in engines]
        run = partial(subprocess.run, check=True, stdout=subprocess.DEVNULL)
        await asyncio.gather(*(asyncio.to_thread(run, command) for command in commands))
        await wait_until("the engines that join", self._are_engines_up)

    async def restart_in_turn(self) -> None:
        """A rolling update. Each gateway drains together with a scorer, and both lose their files as pods do."""
        for address, gateway, scorer in zip(list(self.addresses), self._gateways, self._scorers, strict=True):
            self.addresses.remove(address)
            await asyncio.gather(drain(gateway), drain(scorer))
            await start_servers([scorer, gateway])
            self.addresses.append(address)
            self.restarted_at.append(now())

    def begin_outage(self) -> None:
        cell = self._run.cell
        if cell.has("no-majority"):
            failing = self._nodes[:2]
        else:
            failing = self._scorers if cell.loses_all_scorers else self._scorers[:1]

        is_freeze = cell.has("scorer-frozen") or cell.has("scorers-frozen")
        for server in failing:
            server.signal(signal.SIGSTOP if is_freeze else signal.SIGKILL)

    def scorer_states(self) -> list[str]:
        """Of the scorers that answer."""
        query = {"model": MODEL, "tokens": [1]}
        answers = [call(scorer.address, "/v1/score", query, timeout=1) for scorer in self._scorers]
        return [json.loads(body)["state"] for status, body in answers if status == 200]

    async def end_outage(self) -> None:
        """Returns when all processes are ready."""
        for scorer in self._scorers:
            scorer.signal(signal.SIGCONT)
        await start_servers(self.servers)

    def trusts(self) -> list[str]:
        """Of the ranks whose KV events the index has."""
        rows = ask(self._scorers[0].address, "/v1/endpoints").get("endpoints", [])
        return [row["trust"] for row in rows if row["trust"] != "estimated"]

    def count_predictions(self, predictions: Predictions) -> None:
        """Each gateway lists the decisions of all, without those that a restart has lost."""
        for decision in ask(self._gateways[0].address, DECISIONS_PATH)["decisions"]:
            result = decision["result"] or {}
            predicted, cached = result.get("predicted_tokens"), result.get("cached_tokens")
            if predicted is not None and cached is not None:
                predictions.count(predicted, cached)

    def save_views(self) -> None:
        views = [(server, "/metrics", "metrics.txt") for server in self.servers]
        views += [(scorer, "/v1/endpoints", "endpoints.json") for scorer in self._scorers]
        views += [(scorer, "/v1/savings", "savings.json") for scorer in self._scorers]
        views += [(gateway, DECISIONS_PATH, "decisions.json") for gateway in self._gateways]
        for server, path, file in views:
            (self._run.folder / f"{server.name}-{file}").write_text(call(server.address, path)[1])

    def stop(self) -> None:
        for server in self.servers:
            server.stop()
            shutil.rmtree(server.environment["TMPDIR"], ignore_errors=True)

    def _plan_single(self) -> None:
        take = self.ports.take
        self._settings |= {
            "store.backend": "embedded",
            "store.addresses": [],
            "store.peers": {},
            "store.bootstrap": False,
            "epp.scorers": [],
        }

        flags = [f"--grpc={self.grpc}", f"--bind=tcp://{take()}", self._model]
        if self._run.has_caller:
            flags += [f"--ext-proc={self.ext_proc}", f"--health={take()}"]
            self._gateways.append(self._add("standalone", 1, *flags))
        else:
            self._add_gateway(1, *flags)
        self._scorers = self._gateways

    def _plan_replicated(self) -> None:
        take = self.ports.take
        nodes = {number: take() for number in (1, 2, 3)}
        scorers = self.scorer_addresses = [take(), take()]
        self._settings |= {"store.addresses": [*nodes.values()], "store.peers": nodes, "epp.scorers": scorers}

        for number, node in nodes.items():
            data = self._run.folder / f"store-{number}/data"
            self._nodes.append(self._add("store", number, f"--node-id={number}", f"--listen={node}", f"--data={data}"))
        for number, scorer in enumerate(scorers, start=1):
            self._add("ingestor", number, f"--bind=tcp://{take()}", self._model)
            self._scorers.append(self._add("scorer", number, f"--grpc={scorer}", self._model))
            self._add_gateway(number)

    def _add_gateway(self, number: int, *flags: str) -> None:
        address = self.ports.take()
        self.addresses.append(address)
        self._gateways.append(self._add("gateway", number, f"--listen={address}", *flags))

    def _add(self, role: str, number: int, *flags: str) -> Server:
        assert self._run.kvatlas, "only a run with KVAtlas starts its roles"
        deployment = Deployment(self._run.kvatlas, self._run.folder, self._settings, {})
        server = replace(deployment.server(role, number, self.ports.take(), flags), has_own_session=False)
        self.servers.append(server)
        return server

    def _are_engines_up(self) -> bool:
        pools = [ask(gateway.address, "/v1/pool")["endpoints"] for gateway in self._gateways]
        return all([engine.get("state") for engine in pool] == ["up"] * len(self._engines) for pool in pools)


def slowed_settings(slowdown: int) -> Json:
    """The defaults that are times or speeds, on the run's clock."""
    if slowdown == 1:
        return {}
    return {
        "epp.speculation": f"{5 * slowdown}s",
        "epp.scrape.interval": f"{200 * slowdown}ms",
        "epp.scrape.timeout": f"{slowdown}s",
        "epp.scrape.stale_after": f"{5 * slowdown}s",
        "epp.policy.prefill_rate": 10_000 // slowdown,
        "epp.policy.step_us": 20_000 * slowdown,
        "epp.policy.sequence_delay_us": 300 * slowdown,
        "gateway.drain_delay": f"{5 * slowdown}s",
        "scorer.drain_delay": f"{5 * slowdown}s",
    }


def write_model(folder: Path, cell: Cell) -> str:
    """Returns the flag that names the model."""
    # KVAtlas ignores the template of a model whose chats vLLM renders by code, such as gpt-oss.
    posing_as = MODELS["deepseek-v3.2" if cell.needs_engine_tokens else "qwen3"]
    names = {"architectures": [posing_as.architecture], "model_type": posing_as.model_type}
    flag: str = model_flag(folder, {"config": model_config(MODELS[cell.layout]) | names})

    file = folder / "tokenizer_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"chat_template": CHAT_TEMPLATE}))
    return flag


def check_template(scorer: Server) -> None:
    """A gateway that cannot render chats routes by their text, and would pass as equal to one without events."""
    task = [message("user", "a"), message("assistant", f"b{END_OF_REASONING}c"), message("tool", "d")]
    messages = task * 2
    answer = ask(scorer.address, "/v1/score", {"model": MODEL, "chat": {"messages": messages}})
    tokens = len(render(messages).tokens)
    if answer.get("prompt_tokens") != tokens:
        raise Failure(f"the engines make {tokens} tokens of a chat, but {scorer.name} answers {answer}")


def check_picture(scorer: Server) -> None:
    """With the default settings, the scorer's tokens end at the first picture."""
    messages = [message("user", "a"), message("user", with_picture(picture_url(Random(0)), "b"))]
    answer = ask(scorer.address, "/v1/score", {"model": MODEL, "chat": {"messages": messages}})
    [position] = render(messages).pictures
    if not 0 < answer.get("prompt_tokens", 0) <= position:
        raise Failure(f"a chat has {position} tokens before its picture, but {scorer.name} answers {answer}")


async def start_servers(servers: list[Server]) -> None:
    def is_ready(server: Server) -> bool:
        if not server.pid():
            raise Failure(f"{server.name} has ended. Its log is {server.log}")
        return bool(call(server.address, server.ready_path)[0] == 200)

    for server in servers:
        Path(server.environment["TMPDIR"]).mkdir(exist_ok=True)
        server.start()
    names = ", ".join(server.name for server in servers)
    await wait_until(f"the start of {names}", lambda: all([*map(is_ready, servers)]))


async def drain(server: Server) -> None:
    server.signal(signal.SIGTERM)
    await wait_until(f"the end of {server.name}", lambda: not server.pid())
    shutil.rmtree(server.environment["TMPDIR"])


async def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    """Counts polls instead of time, so that a starved run does not give up."""
    for _ in range(PATIENCE_POLLS):
        if await asyncio.to_thread(is_done):
            return
        await asyncio.sleep(POLL_SECONDS)
    raise Failure(f"waited in vain for {what}")
