"""The routers' commands. Apart from addresses and the settings that name a row, each router has its defaults."""

import json
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from loadtest.harness.processes import Failure, FreePorts, Server, ask, call, wait_for
from loadtest.real_engines.routers.fleet import Fleet
from loadtest.real_engines.routers.relay import FIXED_ENGINES
from loadtest.real_engines.routers.tools import Tools

QUIET = {"HF_HUB_DISABLE_TELEMETRY": "1", "DO_NOT_TRACK": "1", "OTEL_SDK_DISABLED": "true"}
# KVAtlas adds the engines' counters to its report every few seconds.
REPORT_SECONDS = 8


@dataclass(frozen=True)
class Site:
    """What a router needs for one run."""

    tools: Tools
    kvatlas: Path
    fleet: Fleet
    # The addresses under which routers know the engines.
    taps: list[str]
    ports: FreePorts
    folder: Path


class Router:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.servers: list[Server] = []

    @property
    def addresses(self) -> list[str]:
        """Each takes an equal share of the router's requests."""
        return [server.address for server in self.servers]

    def is_ready(self) -> bool:
        """Whether the router uses all engines, and has seen the reset of their caches if it follows events."""
        raise NotImplementedError

    def finish(self) -> float | None:
        """Checks and saves what the router says of the run. Returns the hit rate that it reports."""
        return None


class FixedEngines(Router):
    """Perfect session affinity, by the relay itself."""

    @property
    def addresses(self) -> list[str]:
        return [FIXED_ENGINES]

    def is_ready(self) -> bool:
        return True


class Rival(Router):
    """smg and vllm-router have a common ancestor, and share most flags and routes."""

    def __init__(self, site: Site, name: str, program: str, flags: list[str]) -> None:
        super().__init__(site)
        address, self.metrics = site.ports.take(), site.ports.take()
        command = [str(site.tools.installation.python), str(site.tools.packages / "bin" / program), *flags]
        command += ["--host", "127.0.0.1", "--port", address.split(":")[1]]
        command += ["--prometheus-host", "127.0.0.1", "--prometheus-port", self.metrics.split(":")[1]]
        command += ["--worker-startup-check-interval", "1", "--worker-urls", *(f"http://{tap}" for tap in site.taps)]

        environment = {**QUIET, "PYTHONPATH": str(site.tools.packages)}
        self.servers = [Server(name, site.folder, address, "/health", command, environment)]

    def is_ready(self) -> bool:
        workers = ask(self.servers[0].address, "/workers")["workers"]
        return sum(bool(worker["is_healthy"]) for worker in workers) == len(self.site.taps)

    def finish(self) -> float | None:
        self.servers[0].log.with_suffix(".metrics").write_text(call(self.metrics, "/metrics")[1])
        return None


def smg(site: Site, name: str, *policy: str) -> Router:
    return Rival(site, name, "smg", ["launch", "--backend", "vllm", "--disable-tokenizer-autoload", *policy])


def vllm_router(site: Site, name: str) -> Router:
    fleet = site.fleet
    flags = ["--policy", "kv_aware", "--kv-event-block-size", str(fleet.block_tokens), "--kv-event-model", fleet.model]
    for tap, sockets in zip(site.taps, fleet.event_sockets(), strict=True):
        flags += ["--kv-event-source", f"http://{tap}={sockets.events}"]
        if sockets.replay:
            flags += ["--kv-event-replay-source", f"http://{tap}={sockets.replay}"]
    return Rival(site, name, "vllm-router", flags)


class KVAtlas(Router):
    """The first gateway has the index, and further gateways use its scorer."""

    def __init__(self, site: Site, name: str, has_events: bool, gateways: int) -> None:
        super().__init__(site)
        self._name = name
        self._has_events = has_events
        self._admins = [site.ports.take() for _ in range(gateways)]

        scorer = site.ports.take()
        index = [f"--grpc={scorer}", f"--bind=tcp://{site.ports.take()}"]
        index += [f"--model={site.fleet.model}={site.fleet.tokenizer}", *(self._connections() if has_events else [])]
        for number, admin in enumerate(self._admins):
            flags = [f"--scorer={scorer}"] if number else index
            self.servers.append(self._gateway(f"{name}-{number}", [f"--http={admin}", *flags]))

    def _connections(self) -> list[str]:
        flags = []
        for tap, sockets in zip(self.site.taps, self.site.fleet.event_sockets(), strict=True):
            replay = f",replay={sockets.replay}" if sockets.replay else ""
            flags.append(f"--connect={sockets.events},endpoint={tap},model={self.site.fleet.model}{replay}")
        return flags

    def _gateway(self, name: str, flags: list[str]) -> Server:
        address = self.site.ports.take()
        command = [str(self.site.kvatlas), "gateway", "--private", f"--listen={address}", *flags]
        command += [f"--endpoint={tap}" for tap in self.site.taps]
        # A gateway would find the prompts of an earlier run in the usual folder.
        return Server(name, self.site.folder, address, "/health", command, {"TMPDIR": str(self.site.folder)})

    def is_ready(self) -> bool:
        pools = [ask(admin, "/v1/pool")["endpoints"] for admin in self._admins]
        engines_up = [engine for pool in pools for engine in pool if engine.get("state") == "up"]
        if len(engines_up) < len(pools) * len(self.site.taps):
            return False
        return self._has_right_index()

    def finish(self) -> float | None:
        if not self._has_right_index():
            expected = "a complete index of every engine" if self._has_events else "only the trust `estimated`"
            raise Failure(f"`kvatlas endpoints` should list {expected}, and prints:\n{self._ask('endpoints')}")

        time.sleep(REPORT_SECONDS)
        self._save("endpoints.txt", self._ask("endpoints"))
        self._save("report.txt", self._ask("report"))
        self._save("decisions.json", json.dumps(ask(self._admins[0], "/v1/decisions?limit=1000")))
        hit_rate: float | None = self._ask_json("report")["fleet"].get("hit_rate")
        return hit_rate

    def _has_right_index(self) -> bool:
        listed = self._ask_json("endpoints")
        if not self._has_events:
            return all(each["trust"] == "estimated" for each in listed)

        # An engine that ran before the gateway stays `partial`. The reset of its cache ends the learning.
        complete = [each for each in listed if each["trust"] == "exact" or each["learning"]["phase"] == "done"]
        return len(complete) == len(self.site.taps)

    def _ask_json(self, command: str) -> Any:
        return json.loads(self._ask(command, "--json"))

    def _ask(self, *arguments: str) -> str:
        command = [str(self.site.kvatlas), *arguments, f"--http={self._admins[0]}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        if done.returncode:
            raise Failure(f"{' '.join(command)} ended with {done.returncode}: {done.stderr}")
        return done.stdout

    def _save(self, file: str, text: str) -> None:
        (self.site.folder / f"{self._name}-{file}").write_text(text)


def router(kind: str, site: Site, name: str, gateways: int = 1) -> Router:
    """`kind` is a value of --routers. `name` is that of the router's files."""
    match kind.partition(":"):
        case "round-robin", _, _:
            return smg(site, name, "--policy", "round_robin")
        case "fixed", _, _:
            return FixedEngines(site)
        case "smg", _, threshold:
            return smg(site, name, "--policy", "cache_aware", "--cache-threshold", threshold)
        case "vllm-router", _, _:
            return vllm_router(site, name)
        case _:
            return KVAtlas(site, name, kind == "kvatlas", gateways)


def wait_until_ready(routers: list[Router], fleet: Fleet) -> None:
    """Leaves the engines' caches empty. The reset is repeated, because a router may not have subscribed yet."""

    def are_ready() -> bool:
        fleet.empty_caches()
        return all(router.is_ready() for router in routers)

    wait_for("routers that use all engines", are_ready, seconds=60, pause=1)
