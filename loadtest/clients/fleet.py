"""The global scheduler's guide: its three clusters and its program, over long links of which one is cut.

The suite starts this file with the Python client on its path.
"""

import os
import random
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import kvatlas

from guide import code_of
from link import Link
from replicated import ROOT, Failure, Process, ask, wait_until

GUIDE = ROOT / "docs/guides/integrations/global-scheduler.md"
MODEL = "Qwen/Qwen3-32B"
HOME, OTHER, LOST = "paris", "frankfurt", "ohio"
LINK_HOST = "127.0.6.1"

PREFIXES_PER_PEER = 100
PREFIX_TOKENS = 256 * 16
TIMED_CALLS = 2000
CUT_SECONDS = 180
SECONDS_TO_NOTICE = 15


@dataclass
class Fleet:
    """All dictionaries are by cluster. `folder` has the guide's folder `scheduler`."""

    folder: Path
    urls: dict[str, str]
    engines: dict[str, list[str]]
    links: dict[str, list[Link]]

    def client(self, cluster: str, url: str | None = None) -> kvatlas.Client:
        files = self.folder / "scheduler" / cluster
        url = url or self.urls[cluster]
        return kvatlas.Client(url, ca=f"{files}.crt", token_file=f"{files}.token", server_name="qwen.kvatlas")

    def schedule(self, prompt: str) -> str:
        """All that the guide's program prints."""
        command = [sys.executable, "-c", code_of(GUIDE, "python"), *map("=".join, self.urls.items())]
        ended = subprocess.run(command, cwd=self.folder, input=prompt, capture_output=True, text=True)
        if ended.returncode:
            raise Failure(f"the guide's program has failed: {ended.stderr}")
        return ended.stderr + ended.stdout

    def set_cut(self, cluster: str, is_cut: bool) -> None:
        for link in self.links[cluster]:
            link.is_cut = is_cut


def start_fleet(first_port: int, folder: Path, cleanup: ExitStack) -> Fleet:
    fleet = Fleet(folder, {}, {}, {})
    for index, cluster in enumerate([HOME, OTHER, LOST]):
        port = first_port + 100 * index
        fleet.urls[cluster] = f"https://{'127.0.0.1' if cluster == HOME else LINK_HOST}:{port + 90}"
        fleet.engines[cluster] = [f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"]
        fleet.links[cluster] = [Link((LINK_HOST, each), ("127.0.0.1", each)) for each in (port + 51, port + 90)]

    command = [str(ROOT / "deploy/local/index-fleet.sh"), str(folder)]
    script = Process(command, folder / "fleet.log", cleanup, FIRST_PORT=str(first_port), PEER_HOST=LINK_HOST)
    # The script ends its processes only if it is not killed.
    cleanup.callback(script.running.wait)
    cleanup.callback(script.running.terminate)

    wait_until("the three clusters", lambda: "all are ready" in script.log.read_text())
    return fleet


def start_without_peers(fleet: Fleet, port: int, cleanup: ExitStack) -> kvatlas.Client:
    """A second index service for the home cluster's engines."""
    command = [os.environ["KVATLAS"], "standalone", "--private", f"--config={HOME}.yaml", "--set=scorer.peers=[]"]
    command += [f"--http=127.0.0.1:{port}", "--grpc=127.0.0.1:0", f"--bind=tcp://127.0.0.1:{port + 1}"]
    command += [f"--set=epp.grpc=127.0.0.1:{port + 2}", f"--set=epp.health=127.0.0.1:{port + 3}"]
    Process(command, fleet.folder / "without-peers.log", cleanup)
    return fleet.client(HOME, f"https://127.0.0.1:{port}")


def cache(engine: str, prompt: str | list[int]) -> None:
    ask(f"{engine}/v1/completions", {"model": MODEL, "prompt": prompt, "max_tokens": 1})


def long_text(beginning: str) -> str:
    return " ".join([beginning, *map(str, range(3000))])


def expect_choice(fleet: Fleet, cluster: str, beginning: str) -> None:
    """Caches a new prompt, and waits until the guide's program finds its engine."""
    engine = fleet.engines[cluster][-1]
    prompt = long_text(beginning)
    cache(engine, prompt)
    wait_until(f"the choice of {cluster}", lambda: f"{cluster} {engine} " in fleet.schedule(prompt))


def expect_right_clusters(fleet: Fleet) -> list[list[int]]:
    """Returns the prompts. Each has a prefix that one peer holds, and a new end."""
    seeded = random.Random(1)
    prompts = []
    for cluster in (OTHER, LOST):
        for _ in range(PREFIXES_PER_PEER):
            prompt = seeded.choices(range(10, 250), k=PREFIX_TOKENS + 100)
            cache(seeded.choice(fleet.engines[cluster]), prompt[: PREFIX_TOKENS + 1])
            prompts.append((cluster, prompt))
        expect_choice(fleet, cluster, cluster)

    home = fleet.client(HOME)
    right = wrong = 0
    for cluster, prompt in prompts:
        named = [peer.cluster for peer in home.score(MODEL, tokens=prompt, best_holders=4).peers]
        right += named == [cluster]
        wrong += named not in ([], [cluster])

    print(
        f"one call names the right cluster for {right} of {len(prompts)} prefixes, a wrong one for {wrong}", flush=True
    )
    if right < 0.95 * len(prompts):
        raise Failure("fewer than 95 % of the prefixes are found")
    return [prompt for _, prompt in prompts]


def expect_same_latency(with_peers: kvatlas.Client, without_peers: kvatlas.Client, prompts: list[list[int]]) -> None:
    """The two take turns, so that other work on the machine slows both alike."""

    def has_engines() -> bool:
        with suppress(kvatlas.Error):
            return bool(without_peers.endpoints())
        return False

    wait_until("the index without peers", has_engines)
    seconds: dict[kvatlas.Client, list[float]] = {with_peers: [], without_peers: []}
    seeded = random.Random(2)
    for prompt in seeded.choices(prompts, k=TIMED_CALLS):
        for client in seeded.sample(list(seconds), 2):
            began = time.perf_counter()
            client.score(MODEL, tokens=prompt, best_holders=4)
            seconds[client].append(time.perf_counter() - began)

    with_ms, without_ms = (1e3 * statistics.median(times) for times in seconds.values())
    print(
        f"median call: {with_ms:.3f} ms with peers, {without_ms:.3f} ms without, {with_ms / without_ms:.2f} times",
        flush=True,
    )
    if with_ms > 1.2 * without_ms:
        raise Failure("peers make a call take more than 1.2 times as long")


def expect_to_survive_cut(fleet: Fleet) -> None:
    """A failed call raises its error."""
    home = fleet.client(HOME)
    prompt = long_text(OTHER)
    calls = 0
    last_unnoticed = 0.0

    fleet.set_cut(LOST, True)
    began = time.monotonic()
    while (seconds := time.monotonic() - began) < CUT_SECONDS:
        scores = home.score(MODEL, text=prompt, best_holders=4)
        states = {peer.cluster: peer.state for peer in scores.peer_states}
        if states[OTHER] != "live" or [peer.cluster for peer in scores.peers] != [OTHER]:
            raise Failure(f"{OTHER} is missing after {seconds:.0f} s: {scores}")
        if states[LOST] != "lost":
            last_unnoticed = seconds
        calls += 1
        time.sleep(0.1)

    print(
        f"cut for {CUT_SECONDS} s: 0 of {calls} calls failed, {LOST} is lost from {last_unnoticed:.1f} s on", flush=True
    )
    printed = fleet.schedule(long_text(LOST))
    if last_unnoticed > SECONDS_TO_NOTICE or printed != f"lost: {LOST}\n{HOME} any 0\n":
        raise Failure(f"{LOST} is not named in time, or not avoided; the guide's program prints {printed!r}")

    fleet.set_cut(LOST, False)
    began = time.monotonic()
    expect_choice(fleet, LOST, "after the cut")
    print(f"the guide's program chooses {LOST} again after {time.monotonic() - began:.1f} s", flush=True)


def main(folder: Path) -> None:
    first_port = random.randrange(20_000, 30_000)
    try:
        with ExitStack() as cleanup:
            fleet = start_fleet(first_port, folder, cleanup)
            without_peers = start_without_peers(fleet, first_port + 95, cleanup)
            prompts = expect_right_clusters(fleet)
            expect_choice(fleet, HOME, HOME)

            expect_same_latency(fleet.client(HOME), without_peers, prompts)
            expect_to_survive_cut(fleet)
    except (Failure, kvatlas.Error) as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
