"""The global scheduler's guide: its program and three warm clusters, over long links of which one is cut.

The suite starts this file with the Python client and its examples on its path.
"""

import json
import os
import random
import re
import signal
import statistics
import string
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import kvatlas

from loadtest.suites.clients.guide import code_of
from loadtest.suites.clients.link import Link
from loadtest.suites.clients.replicated import ROOT, TOKENIZER, Failure, Process, ask, wait_until

GUIDE = ROOT / "docs/guides/integrations/global-scheduler.md"
MODEL = "Qwen/Qwen3-32B"
HOME, OTHER, LOST = "paris", "frankfurt", "ohio"
LINK_HOST = "127.0.6.1"

# The test model's tokenizer makes one token of each digit.
SYSTEM_PROMPT = string.digits * 60
OWN_TOKENS = [300, 600, 1000, 2000]
CHATS_PER_CLUSTER = 70
TIMED_CALLS = 2000
CUT_SECONDS = 180
SECONDS_TO_NOTICE = 15

Messages = list[dict[str, str]]


@dataclass
class Chat:
    cluster: str
    engine: str
    next_turn: Messages


@dataclass
class Fleet:
    """All dictionaries are by cluster. `far_urls` lead over the links. `folder` has the guide's folder `scheduler`."""

    folder: Path
    urls: dict[str, str]
    far_urls: dict[str, str]
    engines: dict[str, list[str]]
    links: dict[str, list[Link]]

    def client(self, cluster: str, url: str | None = None) -> kvatlas.Client:
        files = self.folder / "scheduler" / cluster
        url = url or self.urls[cluster]
        return kvatlas.Client(url, ca=f"{files}.crt", token_file=f"{files}.token", server_name="qwen.kvatlas")

    @contextmanager
    def scheduler(self, home: str, *options: str) -> Iterator[Callable[[Messages], list[str]]]:
        """Runs the guide's program. The function returns the cluster and the engine that it chooses."""
        far = [f"{cluster}={url}" for cluster, url in self.far_urls.items() if cluster != home]
        command = [sys.executable, "-c", code_of(GUIDE, "python"), f"{home}={self.urls[home]}", *far, *options]
        pipe = subprocess.PIPE
        with (
            (self.folder / "scheduler.log").open("a") as log,
            subprocess.Popen(command, cwd=self.folder, stdin=pipe, stdout=pipe, stderr=log, text=True) as program,
        ):

            def choose(messages: Messages) -> list[str]:
                print(json.dumps(messages), file=program.stdin, flush=True)
                if not program.stdout or not (line := program.stdout.readline()):
                    raise Failure(f"the guide's program has failed, see {log.name}")
                return str(line).split()[:2]

            yield choose

    def set_cut(self, cluster: str, is_cut: bool) -> None:
        for link in self.links[cluster]:
            link.is_cut = is_cut


def start_fleet(first_port: int, block_size: int, folder: Path, cleanup: ExitStack) -> Fleet:
    folder.mkdir()
    fleet = Fleet(folder, {}, {}, {}, {})
    for index, cluster in enumerate([HOME, OTHER, LOST]):
        port = first_port + 100 * index
        fleet.urls[cluster] = f"https://127.0.0.1:{port + 90}"
        fleet.far_urls[cluster] = f"https://{LINK_HOST}:{port + 90}"
        fleet.engines[cluster] = [f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"]
        fleet.links[cluster] = [Link((LINK_HOST, each), ("127.0.0.1", each)) for each in (port + 51, port + 90)]

    command = [str(ROOT / "deploy/local/index-fleet.sh"), str(folder)]
    engines = {"BLOCK_SIZE": str(block_size), "SYSTEM_PROMPT": SYSTEM_PROMPT}
    script = Process(command, folder / "fleet.log", cleanup, FIRST_PORT=str(first_port), PEER_HOST=LINK_HOST, **engines)
    # The script ends its processes only if it is not killed.
    cleanup.callback(script.running.wait)
    cleanup.callback(script.running.terminate)

    wait_until("the three clusters", lambda: "all are ready" in script.log.read_text())
    return fleet


def start_without_peers(fleet: Fleet, port: int, cleanup: ExitStack) -> kvatlas.Client:
    """A second index service for the home cluster's engines."""
    command = [os.environ["KVATLAS"], "standalone", f"--config={HOME}.yaml", "--set=scorer.peers=[]"]
    command += [f"--http=127.0.0.1:{port}", "--grpc=127.0.0.1:0", f"--bind=tcp://127.0.0.1:{port + 1}"]
    command += [f"--set=epp.grpc=127.0.0.1:{port + 2}", f"--set=epp.health=127.0.0.1:{port + 3}"]
    Process(command, fleet.folder / "without-peers.log", cleanup)
    return fleet.client(HOME, f"https://127.0.0.1:{port}")


def start_global_scorer(fleet: Fleet, port: int, cleanup: ExitStack) -> str:
    """Returns its URL."""
    _, peers = (fleet.folder / f"{HOME}.yaml").read_text().split("\nscorer:")
    (fleet.folder / "global.yaml").write_text(f"cluster: global\nscorer:{peers}")

    command = [os.environ["KVATLAS"], "scorer", "--config=global.yaml", f"--model={MODEL}={TOKENIZER}"]
    Process([*command, f"--http=127.0.0.1:{port}", "--grpc=127.0.0.1:0"], fleet.folder / "global.log", cleanup)
    return f"http://127.0.0.1:{port}"


def begin_chats(fleet: Fleet, cluster: str, lengths: list[int], seed: str) -> list[Chat]:
    """Sends first turns through the cluster's scheduler."""
    seeded = random.Random(f"{cluster} {seed}")
    chats = []
    with fleet.scheduler(cluster) as choose:
        for own_tokens in lengths:
            question = "".join(seeded.choices(string.digits, k=own_tokens))
            messages = [{"role": "system", "content": SYSTEM_PROMPT}, {"role": "user", "content": question}]
            chosen, engine = choose(messages)
            if chosen != cluster:
                raise Failure(f"a new chat of {cluster} has gone to {chosen}")
            if engine == "any":
                engine = seeded.choice(fleet.engines[cluster])

            ask(f"{engine}/v1/chat/completions", {"model": MODEL, "messages": messages, "max_tokens": 1})
            messages += [{"role": "assistant", "content": "Yes."}, {"role": "user", "content": "Why?"}]
            chats.append(Chat(cluster, engine, messages))
    return chats


def expect_choice(fleet: Fleet, cluster: str, seed: str) -> Chat:
    """Begins a long chat, and waits until all schedulers find it. The samples then have the earlier chats too."""
    (chat,) = begin_chats(fleet, cluster, [4000], seed)
    for home in fleet.urls:
        with fleet.scheduler(home) as choose:
            wait_until(f"the choice of {cluster}", lambda: choose(chat.next_turn) == [cluster, chat.engine])
    return chat


def expect_warm_peers_to_be_named(fleet: Fleet) -> None:
    home = fleet.client(HOME)

    def are_named() -> bool:
        scores = home.score(MODEL, text="Hello")
        are_counted = all(peer.engines == kvatlas.PeerEngines(2, 0, 2) for peer in scores.peer_states)
        return are_counted and "still being learned" in "".join(scores.warnings)

    wait_until("the warning about warm peers", are_named)


def expect_right_clusters(fleet: Fleet, own_tokens: int) -> list[Chat]:
    """Each cluster begins chats, and another one is asked about their next turns."""
    chats = []
    for cluster in fleet.urls:
        chats += begin_chats(fleet, cluster, [own_tokens] * CHATS_PER_CLUSTER, str(own_tokens))
        expect_choice(fleet, cluster, f"after {own_tokens}")

    asked = {HOME: fleet.client(OTHER), OTHER: fleet.client(LOST), LOST: fleet.client(HOME)}
    right = wrong = 0
    for chat in chats:
        scores = asked[chat.cluster].score(MODEL, messages=chat.next_turn, best_holders=4)
        own = max((row.reusable_tokens for row in scores.endpoints), default=0)
        named = [peer.cluster for peer in scores.peers if peer.reusable_tokens > own]
        right += named == [chat.cluster]
        wrong += named not in ([], [chat.cluster])

    print(f"{own_tokens} own tokens: one call is right for {right} of {len(chats)}, wrong for {wrong}", flush=True)
    if wrong or (own_tokens >= 1000 and right < 0.95 * len(chats)):
        raise Failure("a wrong cluster is named, or fewer than 95 % of the chats are found")
    return chats


def expect_right_engines(fleet: Fleet, chats: list[Chat], global_url: str) -> None:
    elsewhere = [chat for chat in chats if chat.cluster != HOME]
    for way, options, share in [("all", ["--all"], 1), ("peers", [], 0.95), ("global", [f"global={global_url}"], 0.95)]:
        with fleet.scheduler(HOME, *options) as choose:
            right = sum(choose(chat.next_turn) == [chat.cluster, chat.engine] for chat in elsewhere)

        print(f"  the program, asking {way}, chooses the right engine for {right} of {len(elsewhere)}", flush=True)
        if right < share * len(elsewhere):
            raise Failure(f"fewer than {share:.0%} of the chats return to their engine")


def expect_dead_engines_to_be_avoided(fleet: Fleet) -> None:
    chat = expect_choice(fleet, LOST, "before the engines die")
    home = fleet.client(HOME)

    def is_unheard() -> bool:
        scores = home.score(MODEL, messages=chat.next_turn)
        states = {peer.cluster: peer.state for peer in scores.peer_states}
        return states[LOST] == "unheard" and LOST not in [peer.cluster for peer in scores.peers]

    (pid,) = re.findall(rf"{LOST}-engines: pid (\d+)", (fleet.folder / "fleet.log").read_text())
    os.kill(int(pid), signal.SIGKILL)
    began = time.monotonic()
    wait_until(f"the state unheard of {LOST}", is_unheard)
    print(f"{LOST} is unheard {time.monotonic() - began:.1f} s after its engines have died", flush=True)

    with fleet.scheduler(HOME, "--all") as choose:
        if LOST in choose(chat.next_turn):
            raise Failure("the guide's program chooses a dead engine")


def expect_same_latency(with_peers: kvatlas.Client, without_peers: kvatlas.Client, chats: list[Chat]) -> None:
    """The two take turns, so that other work on the machine slows both alike."""

    def has_engines() -> bool:
        with suppress(kvatlas.Error):
            return bool(without_peers.endpoints())
        return False

    wait_until("the index without peers", has_engines)
    seconds: dict[kvatlas.Client, list[float]] = {with_peers: [], without_peers: []}
    seeded = random.Random(2)
    for chat in seeded.choices(chats, k=TIMED_CALLS):
        for client in seeded.sample(list(seconds), 2):
            began = time.perf_counter()
            client.score(MODEL, messages=chat.next_turn, best_holders=4)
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
    at_other = expect_choice(fleet, OTHER, "before the cut")
    at_lost = expect_choice(fleet, LOST, "before the cut")
    calls = 0
    last_unnoticed = 0.0

    fleet.set_cut(LOST, True)
    began = time.monotonic()
    while (seconds := time.monotonic() - began) < CUT_SECONDS:
        scores = home.score(MODEL, messages=at_other.next_turn, best_holders=4)
        states = {peer.cluster: peer.state for peer in scores.peer_states}
        if states[OTHER] != "live" or [peer.cluster for peer in scores.peers[:1]] != [OTHER]:
            raise Failure(f"{OTHER} is missing after {seconds:.0f} s: {scores}")
        if states[LOST] != "lost":
            last_unnoticed = seconds
        calls += 1
        time.sleep(0.1)

    print(
        f"cut for {CUT_SECONDS} s: 0 of {calls} calls failed, {LOST} is lost from {last_unnoticed:.1f} s on", flush=True
    )
    with fleet.scheduler(HOME) as choose:
        chosen, _ = choose(at_lost.next_turn)
    if last_unnoticed > SECONDS_TO_NOTICE or chosen != HOME:
        raise Failure(f"{LOST} is not named in time, or not avoided; the guide's program chooses {chosen}")

    fleet.set_cut(LOST, False)
    began = time.monotonic()
    expect_choice(fleet, LOST, "after the cut")
    print(f"the guide's program chooses {LOST} again after {time.monotonic() - began:.1f} s", flush=True)


def expect_chats_to_be_found(fleet: Fleet, global_url: str) -> list[Chat]:
    """Returns the longest chats."""
    expect_warm_peers_to_be_named(fleet)
    for own_tokens in OWN_TOKENS:
        chats = expect_right_clusters(fleet, own_tokens)
        if own_tokens == 1000:
            expect_right_engines(fleet, chats, global_url)
    return chats


def main(folder: Path) -> None:
    port = random.randrange(20_000, 30_000)
    try:
        print("blocks of 16", flush=True)
        with ExitStack() as cleanup:
            fleet = start_fleet(port, 16, folder / "blocks-16", cleanup)
            expect_chats_to_be_found(fleet, start_global_scorer(fleet, port + 99, cleanup))
            expect_dead_engines_to_be_avoided(fleet)

        # The first fleet's links keep their ports.
        port += 300
        print("blocks of 64", flush=True)
        with ExitStack() as cleanup:
            fleet = start_fleet(port, 64, folder / "blocks-64", cleanup)
            without_peers = start_without_peers(fleet, port + 95, cleanup)
            chats = expect_chats_to_be_found(fleet, start_global_scorer(fleet, port + 99, cleanup))
            expect_same_latency(fleet.client(HOME), without_peers, chats)
            expect_to_survive_cut(fleet)
    except (Failure, kvatlas.Error) as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
