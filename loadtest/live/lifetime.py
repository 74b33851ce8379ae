"""Months of a fleet in minutes: engines and adapters come and go before nine replicated processes.

The memory, disk, open files and metric series of every process must level off. Needs only Python's own library.
"""

import argparse
import asyncio
import json
import os
import random
import re
import resource
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict, deque
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

from deployment import GATEWAYS, Deployment
from install import REPOSITORY
from light_engine import BLOCK_TOKENS, MODEL, LightEngine, http_message, read_http
from processes import Failure, Server, call, start_all

# These engines stay for the whole run, and so meet ever more adapters.
PERMANENT_ENGINES = 4
FIRST_HOST = IPv4Address("127.16.0.1")
# An engine that has left the list serves on for so long.
LEAVING_SECONDS = 4
# KVAtlas takes the list only when it has stayed the same for a moment.
LIST_SECONDS = 1.5
CLIENTS = 128
# A conversation repeats its prompt so often.
TURNS = 5
SYSTEM_PROMPT = list(range(BLOCK_TOKENS))

# What is kept for a time or up to a size must reach that bound early in the run.
SETTINGS = {
    "ingest.forget_after": "20s",
    "epp.departure_grace": "5s",
    "scorer.estimated_lifetime": "30s",
    "store.history": "8MiB",
    "store.raft.log_bytes": "8MiB",
    # These two save CPU time.
    "epp.scrape.interval": "2s",
    "ingest.batch_delay": "50ms",
    "models": [{"name": MODEL}],
    "telemetry.log_level": "warn",
}

FAILURES_SHOWN = 10
SAMPLE_SECONDS = 5
# The report has the peak of each of these parts of the run.
PARTS = 8
# The peak of the last quarter may exceed that of the two before by this share, plus the figure's slack.
GROWTH_MAX = 0.1
SLACK = {"memory MiB": 4, "disk MiB": 4, "open files": 32, "metric series": 32}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--kvatlas", type=Path, default=REPOSITORY / "target/release/kvatlas", help="the program")
    parser.add_argument("--requests", type=int, default=1_000_000, help=f"in conversations of {TURNS} turns")
    parser.add_argument("--engines", type=int, default=10_000, help="engines that come and go")
    parser.add_argument("--alive", type=int, default=80, help="how many of them run at a time")
    parser.add_argument("--adapters", type=int, default=100_000, help="names, for half of the conversations")
    parser.add_argument("--rate", type=float, default=380, help="requests a second; the machine must keep up")
    return parser.parse_args()


class Soak:
    def __init__(self, args: argparse.Namespace, folder: Path) -> None:
        self._args = args
        self._list = folder / "engines.txt"
        settings = {**SETTINGS, "epp.manifests": [str(self._list)]}
        deployment = Deployment(args.kvatlas.resolve(), folder, settings, {"HF_HUB_OFFLINE": "1"})
        self.servers = deployment.replicated()

        self._engines: deque[LightEngine] = deque()
        self._started = 0
        self._heard = 0
        self._sent = 0
        self._statuses: Counter[str] = Counter()
        # By figure and process, the peak of each part.
        self._peaks: dict[tuple[str, str], list[int]] = defaultdict(lambda: [0] * PARTS)

    async def run(self) -> None:
        await self._replace_engines()
        await asyncio.to_thread(start_all, self.servers)

        clients = [self._send(GATEWAYS[number % len(GATEWAYS)], random.Random(number)) for number in range(CLIENTS)]
        await asyncio.gather(self._churn(), self._sample(), *clients)
        for engine in self._engines:
            self._heard += engine.was_heard
            engine.stop()
        # Python complains of every connection that is still closing when the loop ends.
        await asyncio.sleep(LEAVING_SECONDS + 1)

    def report(self) -> list[str]:
        """Prints the figures, and returns what is not right."""
        violations = []
        print(f"| figure | process | peak in each of {PARTS} parts of the run |\n| --- | --- | --- |")
        for (figure, name), peaks in sorted(self._peaks.items()):
            print(f"| {figure} | {name} | {', '.join(map(str, peaks))} |")
            middle = max(peaks[PARTS // 4 : -PARTS // 4])
            last = max(peaks[-PARTS // 4 :])
            if last > middle * (1 + GROWTH_MAX) + SLACK[figure]:
                violations.append(f"{name}: {figure} grew from {middle} to {last} in the last quarter")

        seconds = {server.name: cpu_seconds(server) for server in self.servers} | {"suite": round(time.process_time())}
        print(f"CPU seconds: {json.dumps(seconds)}")
        print(f"Requests by status: {json.dumps(self._statuses)}")
        print(f"Ingestors got events of {self._heard} of {self._started} engines")
        print(
            *re.findall(r"(?m)^kvatlas_store_blocks_\w+_total.*", call(self.servers[0].address, "/metrics")[1]),
            sep="\n",
        )
        print(f"One engine loaded {max(engine.adapters_loaded for engine in self._engines)} adapters")

        if self._statuses["200"] < self._sent:
            violations.append(f"{self._sent - self._statuses['200']} requests failed")
        if self._heard < 0.9 * self._started:
            violations.append("over a tenth of the engines left unheard; raise --alive or lower --rate")
        return violations

    @property
    def _progress(self) -> float:
        return float(self._sent / self._args.requests)

    async def _churn(self) -> None:
        while self._progress < 1:
            await asyncio.sleep(LIST_SECONDS)
            await self._replace_engines()

    async def _replace_engines(self) -> None:
        listed = PERMANENT_ENGINES + self._args.alive
        while self._started < listed + self._progress * self._args.engines:
            engine = LightEngine(str(FIRST_HOST + self._started))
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

    async def _send(self, gateway: str, dice: random.Random) -> None:
        host, port = gateway.split(":")
        reader, writer = await asyncio.open_connection(host, port)
        period = CLIENTS * TURNS / self._args.rate

        while self._progress < 1:
            due = time.monotonic() + period
            conversation = self._sent // TURNS
            adapter = self._sent * self._args.adapters // self._args.requests
            self._sent += TURNS

            # A prompt without the system prompt may go to any engine, so that new ones are used too.
            prompt = SYSTEM_PROMPT * dice.randrange(2) + list(dice.randbytes(BLOCK_TOKENS + 1))
            body = {"model": f"adapter-{adapter}" if conversation % 2 else MODEL, "prompt": prompt, "max_tokens": 1}
            head = b"POST /v1/completions HTTP/1.1\r\nhost: gateway\r\nx-session-id: %d" % conversation
            request = http_message(head, body)

            for _ in range(TURNS):
                writer.write(request)
                status, answer = await read_http(reader)
                self._statuses[status] += 1
                if status != "200" and self._statuses[status] <= FAILURES_SHOWN:
                    print(f"{body['model']}: {status} {answer.decode()}", flush=True)
            await asyncio.sleep(due - time.monotonic())
        writer.close()

    async def _sample(self) -> None:
        announced = -1
        while self._progress < 1:
            part = int(self._progress * PARTS)
            if part > announced:
                announced = part
                print(f"{time.strftime('%X')}: {self._sent} requests, {self._started} engines", flush=True)

            for server in self.servers:
                for figure, value in (await asyncio.to_thread(usage, server)).items():
                    peaks = self._peaks[figure, server.name]
                    peaks[part] = max(peaks[part], value)
            await asyncio.sleep(min(SAMPLE_SECONDS, self._args.requests / self._args.rate / PARTS / 2))


def usage(server: Server) -> dict[str, int]:
    status, metrics = call(server.address, "/metrics")
    if status != 200:
        raise Failure(f"{server.name} has no metrics: {metrics[:300]}. Its log is {server.log}")

    disk_bytes = 0
    for file in (server.folder / server.name).rglob("*"):
        with suppress(FileNotFoundError):
            disk_bytes += file.stat().st_blocks * 512

    process = Path(f"/proc/{server.pid()}")
    return {
        "memory MiB": int((process / "statm").read_text().split()[1]) * resource.getpagesize() >> 20,
        "disk MiB": disk_bytes >> 20,
        "open files": len(os.listdir(process / "fd")),
        "metric series": sum(not line.startswith("#") for line in metrics.splitlines()),
    }


def cpu_seconds(server: Server) -> int:
    fields = Path(f"/proc/{server.pid()}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) // os.sysconf("SC_CLK_TCK")


def main() -> None:
    args = arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))

    folder = Path(tempfile.mkdtemp(prefix="kvatlas-lifetime-"))
    soak = Soak(args, folder)
    try:
        asyncio.run(soak.run())
        violations = soak.report()
    except (Failure, OSError, asyncio.IncompleteReadError) as failure:
        violations = [str(failure)]
    finally:
        for server in soak.servers:
            server.stop()

    if violations:
        sys.exit("".join(f"NOT RIGHT: {violation}\n" for violation in violations) + f"The logs are in {folder}")
    print("Everything has levelled off")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
