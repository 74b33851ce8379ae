"""Months of a fleet in 90 minutes: engines and adapters come and go, and the store's leader is killed again and again.

Two ingestors, scorers and gateways run with TLS, on Raft or on Redis. No request and no call of a scorer may fail, and
the resources of every process must level off. Needs `openssl`, and for Redis `redis-server` and `redis-cli`.
"""

import argparse
import asyncio
import random
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, deque
from ipaddress import IPv4Address
from pathlib import Path

from loadtest.harness.deployment import GATEWAYS, HOSTS, Deployment
from loadtest.harness.install import REPOSITORY
from loadtest.harness.light_engine import BLOCK_TOKENS, MODEL, LightEngine, http_message, read_http
from loadtest.harness.processes import TLS, Failure, Server, call, start_all
from loadtest.harness.resources import Resources
from loadtest.suites.soak.redis_sentinel import RedisServer, redis_servers, redis_settings

# These engines stay for the whole run, and so meet ever more adapters.
PERMANENT_ENGINES = 4
FIRST_HOST = IPv4Address("127.16.0.1")
# An engine that has left the list serves on for so long.
LEAVING_SECONDS = 4
# KVAtlas takes the list only when it has stayed the same for a moment.
LIST_SECONDS = 1.5
CACHE_BLOCKS = 4096

CLIENTS = 128
TURNS = 5
# Each turn of a conversation adds so many tokens to its prompt.
TURN_TOKENS = 16 * BLOCK_TOKENS
SYSTEM_PROMPT = list(range(BLOCK_TOKENS))

# The bounded tables of scorers and gateways double for the last time within so many requests.
FILLING_REQUESTS = 310_000

# A killed leader starts again after this time.
DOWN_SECONDS = 15
SAMPLE_SECONDS = 5
FAILURES_SHOWN = 10
# Of the requests for a known model. It falls if the index stops following the engines.
EXACT_SHARE_MIN = 0.97

# What is kept for a time must reach that bound early in the run.
SETTINGS = {
    "ingest.forget_after": "20s",
    "epp.departure_grace": "5s",
    "scorer.estimated_lifetime": "30s",
    # The suite's engines would spend most of their CPU time on metrics.
    "epp.scrape.interval": "2s",
    "models": [{"name": MODEL}],
    "telemetry.log_level": "warn",
}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python3 -m loadtest.suites.soak",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--kvatlas", type=Path, default=REPOSITORY / "target/release/kvatlas", help="the program")
    parser.add_argument("--store", choices=["raft", "redis"], default="raft", help="Redis has three Sentinels")
    parser.add_argument("--minutes", type=float, default=90, help="the run's length")
    parser.add_argument("--kill-minutes", type=float, default=10, help="the time between the leader's deaths")
    parser.add_argument("--engines", type=int, default=2000, help="engines that come and go")
    parser.add_argument("--alive", type=int, default=200, help="how many of them run at a time")
    parser.add_argument("--adapters", type=int, default=100_000, help="names, for half of the conversations")
    parser.add_argument("--rate", type=float, default=140, help="requests a second; inf finds the machine's limit")
    return parser.parse_args()


class Soak:
    def __init__(self, args: argparse.Namespace, folder: Path) -> None:
        self._args = args
        self._list = folder / "engines.txt"
        self._store, self._others = servers(args, folder, {**SETTINGS, "epp.manifests": [str(self._list)]})
        self._servers = [*self._store, *self._others]

        self._engines: deque[LightEngine] = deque()
        self._began = time.monotonic()
        self._started = 0
        self._heard = 0
        self._kills = 0
        self._killed: Server | None = None
        self._statuses: Counter[str] = Counter()
        self._resources = Resources()
        self._most_entries = 0.0
        self._highest_age = 0.0

    async def run(self) -> list[str]:
        """Prints the figures, and returns what is not right."""
        try:
            await self._run_fleet()
            return self._report()
        finally:
            # This also ends the threads that wait for a server.
            for server in self._servers:
                server.stop()

    async def _run_fleet(self) -> None:
        await self._replace_engines(0)
        await asyncio.to_thread(start_all, self._servers)

        self._began = time.monotonic()
        clients = [self._send(GATEWAYS[number % len(GATEWAYS)], random.Random(number)) for number in range(CLIENTS)]
        await asyncio.gather(self._churn(), self._kill_leaders(), self._watch(), *clients)
        for engine in self._engines:
            self._heard += engine.was_heard
            engine.stop()
        # Python complains of every connection that is still closing when the loop ends.
        await asyncio.sleep(LEAVING_SECONDS + 1)

    def _report(self) -> list[str]:
        seconds = self._args.minutes * 60
        cpu_seconds = self._resources.cpu_seconds_by_server() | {"suite": time.process_time()}
        cores = ", ".join(f"{name} {used / seconds:.2f}" for name, used in cpu_seconds.items())
        requests = self._statuses.total()
        failed_requests = requests - self._statuses["200"]

        metrics = "\n".join(map(metrics_of, self._others))
        calls = total(metrics, "kvatlas_scorer_requests_total")
        # A gateway asks a second scorer if the first is slow, and cancels the slower call.
        failed_calls = calls - total(metrics, r'kvatlas_scorer_requests_total\{[^}]*result="(?:ok|cancelled)"')
        # A gateway also counts the calls that reach no scorer. No scorer knows an adapter before its first request.
        new_adapters = total(metrics, r'kvatlas_epp_fallbacks_total\{reason="unknown_model"')
        fallbacks = total(metrics, "kvatlas_epp_fallbacks_total") - new_adapters
        exact = total(metrics, "kvatlas_epp_predictions_exact_total")

        print(self._resources.table())
        print(f"Cores: {sum(cpu_seconds.values()) / seconds:.2f} ({cores})")
        print(f"Requests: {requests:,}, {requests / seconds:.0f} a second. {failed_requests} failed")
        print(f"Calls of scorers: {calls:,.0f}. {failed_calls:.0f} failed, and {fallbacks:.0f} requests had no answer")
        print(f"{new_adapters:,.0f} requests were for an adapter that the scorer did not know yet")
        print(f"The gateways predicted the cached tokens of {exact / requests:.2%} of the requests")
        print(f"The leader died {self._kills} times. A scorer's highest sampled age was {self._highest_age:.1f} s")
        print(f"Ingestors got events of {self._heard} of {self._started} engines")
        print(f"The index had up to {self._most_entries:,.0f} entries")

        filling = FILLING_REQUESTS / requests
        if filling > 0.75:
            print(f"Memory is not judged, because {FILLING_REQUESTS:,} requests must pass before the last quarter")
        violations = self._resources.growth(filling)
        if failed_requests or failed_calls or fallbacks:
            violations.append("requests or calls of scorers failed")
        if exact < EXACT_SHARE_MIN * (requests - min(new_adapters, requests / TURNS)):
            violations.append("too few predictions were exact, so the index did not follow the engines")
        if self._heard < 0.9 * self._started:
            violations.append("over a tenth of the engines left unheard; raise --alive or lower --rate")
        return violations

    @property
    def _progress(self) -> float:
        return float((time.monotonic() - self._began) / (self._args.minutes * 60))

    async def _churn(self) -> None:
        while self._progress < 1:
            await self._replace_engines(self._progress)
            await asyncio.sleep(LIST_SECONDS)

    async def _replace_engines(self, progress: float) -> None:
        listed = PERMANENT_ENGINES + self._args.alive
        while self._started < listed + progress * self._args.engines:
            engine = LightEngine(str(FIRST_HOST + self._started), CACHE_BLOCKS)
            self._started += 1
            if self._started % 2:
                # Nobody hears this, so the engine is warm.
                engine.complete(MODEL, SYSTEM_PROMPT)
            await engine.start()
            self._engines.append(engine)

        while len(self._engines) > listed:
            leaving = self._engines[PERMANENT_ENGINES]
            self._engines.remove(leaving)
            self._heard += leaving.was_heard
            asyncio.get_running_loop().call_later(LEAVING_SECONDS, leaving.stop)

        new_list = self._list.with_suffix(".new")
        new_list.write_text("".join(f"{engine.address}\n" for engine in self._engines))
        new_list.replace(self._list)

    async def _kill_leaders(self) -> None:
        while (minute := (self._kills + 0.5) * self._args.kill_minutes) < self._args.minutes:
            await asyncio.sleep(self._began + 60 * minute - time.monotonic())
            await asyncio.to_thread(self._kill_leader)
            self._kills += 1

    def _kill_leader(self) -> None:
        leaders = [server for server in self._store if is_leader(server)]
        if len(leaders) != 1:
            raise Failure(f"the store has {len(leaders)} leaders")

        requests = self._statuses.total()
        print(f"{time.strftime('%X')}: {requests} requests, {self._started} engines. Killing {leaders[0].name}")
        self._killed = leaders[0]
        leaders[0].stop()
        time.sleep(DOWN_SECONDS)
        start_all(leaders)
        self._killed = None

    async def _send(self, gateway: str, dice: random.Random) -> None:
        host, port = gateway.split(":")
        reader, writer = await asyncio.open_connection(host, port, ssl=TLS)
        pause = CLIENTS / self._args.rate
        due = time.monotonic() + dice.random() * pause

        while self._progress < 1:
            model = dice.choice([MODEL, f"adapter-{int(self._progress * self._args.adapters)}"])
            head = b"POST /v1/completions HTTP/1.1\r\nhost: gateway\r\nx-session-id: %d" % dice.getrandbits(64)
            # A prompt without the system prompt may go to any engine, so that new ones are used too.
            prompt = [*SYSTEM_PROMPT * dice.randrange(2), 0]

            for _ in range(TURNS):
                await asyncio.sleep(due - time.monotonic())
                due += pause
                prompt[-1:] = dice.randbytes(TURN_TOKENS + 1)
                writer.write(http_message(head, {"model": model, "prompt": prompt, "max_tokens": 1}))

                status, answer = await read_http(reader)
                self._statuses[status] += 1
                if status != "200" and self._statuses[status] <= FAILURES_SHOWN:
                    print(f"{model}: {status} {answer.decode()}")
        writer.close()

    async def _watch(self) -> None:
        while self._progress < 1:
            await asyncio.to_thread(self._sample)
            await asyncio.sleep(SAMPLE_SECONDS)

    def _sample(self) -> None:
        for server in self._servers:
            if not server.pid() and server is not self._killed:
                raise Failure(f"{server.name} has ended. Its log is {server.log}")

            metrics = metrics_of(server)
            if not metrics and server in self._others:
                raise Failure(f"{server.name} has no metrics. Its log is {server.log}")

            self._resources.sample(server, len(re.findall(r"(?m)^\w", metrics)), self._progress)
            self._most_entries = max(self._most_entries, total(metrics, "kvatlas_scorer_memberships"))
            self._highest_age = max(self._highest_age, total(metrics, "kvatlas_scorer_age_seconds"))


def servers(args: argparse.Namespace, folder: Path, settings: dict[str, object]) -> tuple[list[Server], list[Server]]:
    """Those of the store, and the others."""
    tls = write_certificates(folder)
    TLS.load_verify_locations(tls["ca"])

    settings = {
        **settings,
        **{f"access.{name}": file for name, file in tls.items()},
        **(redis_settings(tls) if args.store == "redis" else {"store.tls": tls}),
        "epp.scorers": [f"https://{host}:50051" for host in HOSTS[:2]],
        "gateway.certificates": str(folder),
    }
    deployment = Deployment(args.kvatlas.resolve(), folder, settings, {"HF_HUB_OFFLINE": "1"})
    return redis_servers(folder, tls) if args.store == "redis" else deployment.store_nodes(), deployment.other_roles()


def write_certificates(folder: Path) -> dict[str, str]:
    """Follows the guide to security, and returns the files by their settings."""
    names = ",".join(f"IP:{host}" for host in HOSTS)
    for flags in [
        "-subj /CN=kvatlas-ca -addext keyUsage=critical,keyCertSign -keyout ca.key -out ca.crt",
        "-subj /CN=kvatlas -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -keyout tls.key -out tls.crt"
        f" -addext extendedKeyUsage=serverAuth,clientAuth -addext subjectAltName={names}",
    ]:
        command = f"openssl req -x509 -newkey rsa:2048 -nodes -days 365 {flags}"
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    return {"certificate": f"{folder}/tls.crt", "key": f"{folder}/tls.key", "ca": f"{folder}/ca.crt"}


def is_leader(server: Server) -> bool:
    if isinstance(server, RedisServer):
        return server.is_master()
    return total(metrics_of(server), "kvatlas_store_raft_leader") == 1


def metrics_of(server: Server) -> str:
    """Empty for Redis, and for a server that does not answer."""
    if isinstance(server, RedisServer):
        return ""
    status, metrics = call(server.address, "/metrics")
    return metrics if status == 200 else ""


def total(metrics: str, pattern: str) -> float:
    """The sum of the series that begin with the pattern."""
    return sum(map(float, re.findall(rf"(?m)^{pattern}(?!\w).* (\S+)$", metrics)))


def main() -> None:
    args = arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))

    folder = Path(tempfile.mkdtemp(prefix="kvatlas-soak-"))
    try:
        violations = asyncio.run(Soak(args, folder).run())
    except (Failure, OSError, asyncio.IncompleteReadError) as failure:
        violations = [str(failure)]

    if violations:
        sys.exit("".join(f"NOT RIGHT: {violation}\n" for violation in violations) + f"The logs are in {folder}")
    print("Nothing has failed, and everything has levelled off")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
