"""The KV events of the engines. Every engine holds each input's system prompt, and one holds its history."""

import time
from contextlib import ExitStack
from dataclasses import dataclass

import msgspec
import zmq

from loadtest.benchmarks.interfaces.workload import MODEL
from loadtest.harness.processes import Failure, FreePorts, call

BLOCK_TOKENS = 16
SUBSCRIPTION_MS = 60_000


@dataclass(frozen=True)
class Holding:
    """The cached prompts of one input."""

    history: list[int]
    # The length of the beginning that all prompts share.
    shared_tokens: int
    # The part of the history with which a next turn begins. A template may end the two differently.
    continued_tokens: int

    def expected_match(self, turn: str) -> int:
        """A lower bound. It leaves out one block, in which two random texts may have agreed by chance."""
        tokens = self.shared_tokens if turn == "new" else self.continued_tokens
        return (tokens // BLOCK_TOKENS - 1) * BLOCK_TOKENS


def publish_to_kvatlas(events: str, engines: list[str], holdings: list[Holding], cleanup: ExitStack) -> None:
    for number, engine in enumerate(engines):
        socket = open_socket(cleanup)
        socket.connect(f"tcp://{events}")
        publish(socket, f"kv@{engine}@{MODEL}", held_prompts(number, len(engines), holdings))


def publish_to_dynamo(
    indexer: str, engines: int, holdings: list[Holding], ports: FreePorts, cleanup: ExitStack
) -> None:
    for number in range(engines):
        socket, endpoint = open_socket(cleanup), f"tcp://{ports.take()}"
        socket.bind(endpoint)
        worker = {"instance_id": number, "endpoint": endpoint, "model_name": MODEL, "block_size": BLOCK_TOKENS}
        status, answer = call(indexer, "/register", worker)
        if status != 201:
            raise Failure(f"Dynamo's indexer has refused an engine with {status}: {answer}")
        publish(socket, "", held_prompts(number, engines, holdings))


def held_prompts(engine: int, engines: int, holdings: list[Holding]) -> list[list[int]]:
    return [
        holding.history if number % engines == engine else holding.history[: holding.shared_tokens]
        for number, holding in enumerate(holdings)
    ]


def open_socket(cleanup: ExitStack) -> zmq.Socket:
    socket = zmq.Context.instance().socket(zmq.XPUB)
    cleanup.callback(socket.close, linger=0)
    return socket


def publish(socket: zmq.Socket, topic: str, prompts: list[list[int]]) -> None:
    if not socket.poll(SUBSCRIPTION_MS):
        raise Failure("nobody has subscribed to an engine's KV events")

    for sequence, tokens in enumerate(prompt for prompt in prompts if len(prompt) >= BLOCK_TOKENS):
        batch = msgspec.msgpack.encode([time.time(), [block_stored(tokens)], 0])
        socket.send_multipart([topic.encode(), sequence.to_bytes(8, "big"), batch])


def block_stored(tokens: list[int]) -> dict[str, object]:
    hashes = [0]
    for end in range(BLOCK_TOKENS, len(tokens) + 1, BLOCK_TOKENS):
        hashes.append(abs(hash((hashes[-1], *tokens[end - BLOCK_TOKENS : end]))))

    return {
        "type": "BlockStored",
        "block_hashes": hashes[1:],
        "parent_block_hash": None,
        "token_ids": tokens[: len(tokens) // BLOCK_TOKENS * BLOCK_TOKENS],
        "block_size": BLOCK_TOKENS,
        "lora_id": None,
        "medium": "GPU",
        "lora_name": None,
    }
