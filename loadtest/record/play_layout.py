"""Asks KVAtlas about each recorded prompt, publishes the engine's messages for it, and compares the cached tokens."""

import base64
import json
import shutil
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import zmq

from processes import Failure, ask, wait_for
from recordings import TEST_MODEL, Json, Outcome, read_lines
from standalone import free_address, standalone

MODEL = "recorded"
# Scorers link blocks in the background, which a real engine's prefill gives them the time for.
LINKING_SECONDS = 0.03


@dataclass(frozen=True)
class Prediction:
    number: int
    note: str
    prompt_tokens: int
    cached: int
    predicted: int
    trust: str | None

    def __str__(self) -> str:
        request = f"request {self.number} ({self.note}, {self.prompt_tokens} tokens)"
        return f"{request}: {self.predicted} predicted as {self.trust}, {self.cached} cached"


def play_layout(kvatlas: Path, recording: Path, starts_late: bool) -> Outcome:
    """With a late start, KVAtlas misses the first quarter of the requests, and is judged by the last half."""
    heading, *requests = read_lines(recording)
    first = len(requests) // 4 if starts_late else 0
    is_linking = starts_late or "prefix_match_unit" in heading["arguments"] or "FullAttention" not in heading["groups"]

    predictions = []
    events = free_address()
    with (
        TemporaryDirectory() as model,
        standalone(kvatlas, recording.parent, model_flag(Path(model), heading), events=events) as scorer,
        zmq.Context.instance().socket(zmq.XPUB) as socket,
    ):
        # The answer waits until the model's files are read.
        ask(scorer.address, "/v1/score", {"model": MODEL, "text": "ready?"})

        missed = sum(len(request["messages"]) for request in requests[:first])
        publisher = Publisher(socket, events, scorer.address, missed)
        for number, request in enumerate(requests[first:], start=first):
            predictions.append(predict(scorer.address, number, request))
            publisher.publish(request["messages"])
            if is_linking:
                time.sleep(LINKING_SECONDS)

    first_judged = len(requests) // 2 if starts_late else 0
    judged = [one for one in predictions if one.number >= first_judged]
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
    return "--set=models=" + json.dumps([{"name": MODEL, "source": str(folder)}])


def predict(scorer: str, number: int, request: Json) -> Prediction:
    answer = ask(scorer, "/v1/score", {"model": MODEL, "tokens": request["tokens"], "include_unmatched": True})
    [engine] = answer.get("endpoints") or [{}]
    predicted = engine.get("reusable_tokens", 0)
    return Prediction(
        number, request["note"], len(request["tokens"]), request["cached"], predicted, engine.get("trust")
    )


class Publisher:
    """An engine's event socket, without a replay socket."""

    def __init__(self, socket: "zmq.Socket[bytes]", events: str, scorer: str, sequence: int) -> None:
        self._socket = socket
        self._scorer = scorer
        self._sequence = sequence
        self._topic = f"kv@{free_address()}@{MODEL}".encode()

        socket.linger = 0
        socket.sndhwm = 0
        socket.connect(f"tcp://{events}")
        if not socket.poll(30_000):
            raise Failure(f"KVAtlas did not subscribe at {events} within 30 s")

    def publish(self, messages: list[str]) -> None:
        """Returns when the scorer's index has the messages."""
        for message in messages:
            self._socket.send_multipart([self._topic, self._sequence.to_bytes(8, "big"), base64.b64decode(message)])
            self._sequence += 1
        if messages:
            wait_for(f"message {self._sequence - 1} in the index", self._is_indexed, pause=0.002)

    def _is_indexed(self) -> bool:
        engines = ask(self._scorer, "/v1/endpoints").get("endpoints", [])
        return any(int(engine["next_sequence"]) == self._sequence for engine in engines)
