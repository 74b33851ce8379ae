"""Asks KVAtlas about each recorded prompt, publishes the engine's messages for it, and compares the cached tokens."""

import base64
import json
import shutil
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import zmq

from loadtest.harness.processes import Failure, ask, wait_for
from loadtest.real_engines.releases.recordings import TEST_MODEL, Json, Outcome, read_lines
from loadtest.real_engines.releases.standalone import free_address, standalone
from loadtest.real_engines.releases.workload import ADAPTERS

MODEL = "recorded"
# Scorers link blocks in the background, which a real engine's prefill gives them the time for.
LINKING_SECONDS = 0.03
LOST_SHARE = 0.01


@dataclass(frozen=True)
class Prediction:
    number: int
    note: str
    prompt_tokens: int
    cached: int
    predicted: int
    trust: str | None
    # Whether the answer says that the index lacks none of the blocks that the engine uses.
    claims_all: bool
    # The prediction is then for the text before it.
    has_picture: bool

    def __str__(self) -> str:
        request = f"request {self.number} ({self.note}, {self.prompt_tokens} tokens)"
        return f"{request}: {self.predicted} predicted as {self.trust}, {self.cached} cached"


def play(kvatlas: Path, recording: Path, start: str) -> list[Prediction]:
    """After a `late` start KVAtlas has missed the first quarter of the requests, and with a `lossy` one it loses
    messages during the first half. The predictions are then those of the last half.
    """
    heading, *requests = read_lines(recording)
    first = len(requests) // 4 if start == "late" else 0
    first_judged = 0 if start == "cold" else len(requests) // 2
    has_inner_blocks = "prefix_match_unit" in heading["arguments"] or "FullAttention" not in heading["groups"]

    predictions = []
    events, address = free_address(), free_address()
    losses = Random(recording.name)
    with ExitStack() as stack:
        model = model_flag(Path(stack.enter_context(TemporaryDirectory())), heading)
        scorer = stack.enter_context(standalone(kvatlas, recording.parent, model, events=events)).address
        # The answer waits until the model's files are read.
        ask(scorer, "/v1/score", {"model": MODEL, "text": "ready?"})

        publishers = {}
        for rank in {request.get("rank", 0) for request in requests}:
            socket = stack.enter_context(zmq.Context.instance().socket(zmq.XPUB))
            publishers[rank] = Publisher(socket, events, scorer, address, rank)

        for number, request in enumerate(requests):
            publisher = publishers[request.get("rank", 0)]
            if number < first:
                publisher.lose(len(request["messages"]))
                continue

            predictions.append(predict(scorer, number, request))
            for message in request["messages"]:
                if start == "lossy" and number < first_judged and losses.random() < LOST_SHARE:
                    publisher.lose(1)
                else:
                    publisher.publish(message)
            publisher.wait_until_indexed()
            if has_inner_blocks or start != "cold":
                time.sleep(LINKING_SECONDS)

    return [one for one in predictions if one.number >= first_judged]


def play_layout(kvatlas: Path, recording: Path, starts_late: bool) -> Outcome:
    heading = read_lines(recording)[0]
    judged = play(kvatlas, recording, "late" if starts_late else "cold")
    differences = [str(one) for one in judged if one.predicted != one.cached]
    trusts = Counter(one.trust for one in judged if one.trust)
    figures = [
        f"{len(judged) - len(differences)} of {len(judged)} equal",
        f"{sum(one.cached > 0 for one in judged)} hits",
        f"{heading['evicted']} blocks evicted",
        *(f"{count} {trust}" for trust, count in trusts.items()),
    ]
    return Outcome(f"{', '.join(figures)}; {heading['groups']}", differences)


def model_flag(folder: Path, heading: Json) -> str:
    """Writes a model's files. KVAtlas reads there what events lack, such as the size of attention chunks."""
    shutil.copytree(TEST_MODEL, folder, dirs_exist_ok=True)
    (folder / "config.json").write_text(json.dumps(heading["config"]))
    adapters = [{"name": name, "path": path} for name, path in ADAPTERS.items()]
    model = {"name": MODEL, "source": str(folder), "adapters": adapters, "server": heading.get("server", "vllm")}
    return "--set=models=" + json.dumps([model])


def predict(scorer: str, number: int, request: Json) -> Prediction:
    query: Json = {name: request[name] for name in ("tokens", "lora", "cache_salt") if name in request}
    rows = ask(scorer, "/v1/score", {"model": MODEL, "include_unmatched": True, **query}).get("endpoints", [])
    row: Json = next((row for row in rows if row["rank"] == request.get("rank", 0)), {})

    return Prediction(
        number=number,
        note=request["note"],
        prompt_tokens=len(request["tokens"]),
        cached=request["cached"],
        predicted=row.get("reusable_tokens", 0),
        trust=row.get("trust"),
        claims_all=row.get("trust") == "exact" or row.get("trust_reason") == "learned",
        has_picture=request.get("has_picture", False),
    )


class Publisher:
    """The event socket of one rank, without a replay socket."""

    def __init__(self, socket: "zmq.Socket[bytes]", events: str, scorer: str, address: str, rank: int) -> None:
        self._socket = socket
        self._scorer = scorer
        self._topic = f"kv@{address}@{MODEL}".encode()
        self._rank = rank
        self._sequence = 0
        self._published = 0

        socket.linger = 0
        socket.sndhwm = 0
        socket.connect(f"tcp://{events}")
        if not socket.poll(30_000):
            raise Failure(f"KVAtlas did not subscribe at {events} within 30 s")

    def publish(self, message: str) -> None:
        self._socket.send_multipart([self._topic, self._sequence.to_bytes(8, "big"), base64.b64decode(message)])
        self._sequence += 1
        self._published = self._sequence

    def lose(self, messages: int) -> None:
        self._sequence += messages

    def wait_until_indexed(self) -> None:
        wait_for(f"message {self._published - 1} in the index", self._is_indexed, pause=0.002)

    def _is_indexed(self) -> bool:
        rows = ask(self._scorer, "/v1/endpoints").get("endpoints", [])
        return sum(int(row["next_sequence"]) for row in rows if row["rank"] == self._rank) == self._published
