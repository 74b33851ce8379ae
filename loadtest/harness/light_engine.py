"""A stand-in for vLLM that costs tens of microseconds a request: a prefix cache, its events, and adapters on demand."""

import asyncio
import hashlib
import json
import pickle
import struct
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

MODEL = "base"
BLOCK_TOKENS = 16
CACHE_BLOCKS = 32
ADAPTERS_LISTED = 4
HTTP_PORT = 8000
EVENTS_PORT = 5600
METRICS = b"vllm:num_requests_waiting 0\nvllm:num_requests_running 0\nvllm:kv_cache_usage_perc 0\n"
# ZMTP 3.0: the greeting, and the command READY.
HANDSHAKE = (b"\xff" + bytes(8) + b"\x7f\x03\x00NULL").ljust(
    64, b"\0"
) + b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03PUB"

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def vllm_hash(value: object) -> bytes:
    return hashlib.sha256(pickle.dumps(value, 5)).digest()


ROOT = vllm_hash("vllm-none-hash")


class LightEngine:
    def __init__(self, host: str, cache_blocks: int = CACHE_BLOCKS) -> None:
        self.address = f"{host}:{HTTP_PORT}"
        self.was_heard = False
        self.adapters_loaded = 0
        self._host = host
        self._cache_blocks = cache_blocks
        self._sequence = 0
        self._cache: OrderedDict[bytes, None] = OrderedDict()
        # An id is never used again, which would pass for another engine.
        self._adapters: OrderedDict[str, int] = OrderedDict()
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.StreamWriter] = set()
        self._subscribers: set[asyncio.StreamWriter] = set()

    async def start(self) -> None:
        for port, handler in [(HTTP_PORT, self._serve_http), (EVENTS_PORT, self._serve_events)]:
            self._servers.append(await asyncio.start_server(partial(self._serve, handler), self._host, port))

    def stop(self) -> None:
        for server in self._servers:
            server.close()
        for connection in self._connections:
            connection.close()

    def complete(self, model: str, prompt: list[int]) -> int:
        """Caches the prompt's blocks, publishes the changes, and returns the tokens that were cached."""
        adapter = None if model == MODEL else model
        if adapter and adapter not in self._adapters:
            self.adapters_loaded += 1
            self._adapters[adapter] = self.adapters_loaded
            if len(self._adapters) > ADAPTERS_LISTED:
                self._adapters.popitem(last=False)

        extra_keys = (("lora", adapter, f"/{adapter}"),) if adapter else None
        hashes: list[bytes] = []
        for end in range(BLOCK_TOKENS, len(prompt) + 1, BLOCK_TOKENS):
            parent = hashes[-1] if hashes else ROOT
            hashes.append(vllm_hash((parent, tuple(prompt[end - BLOCK_TOKENS : end]), extra_keys)))

        # A chain is evicted from its end, so its cached blocks are its first ones.
        hit = sum(block in self._cache for block in hashes)
        for block in reversed(hashes):
            self._cache[block] = None
            self._cache.move_to_end(block)
        evicted = [self._cache.popitem(last=False)[0] for _ in range(len(self._cache) - self._cache_blocks)]

        if hit < len(hashes):
            tokens = tuple(prompt[hit * BLOCK_TOKENS : len(hashes) * BLOCK_TOKENS])
            below = hashes[hit - 1] if hit else None
            adapter_id = self._adapters.get(model)
            stored = ["BlockStored", hashes[hit:], below, tokens, BLOCK_TOKENS, adapter_id, "GPU", adapter]
            self._publish([["BlockRemoved", evicted, "GPU"], stored] if evicted else [stored])
        return hit * BLOCK_TOKENS

    def _publish(self, events: object) -> None:
        payload = message_pack([time.time(), events, 0])
        # Three frames: an empty topic, the sequence number and the payload.
        frames = struct.pack(">4BQBQ", 1, 0, 1, 8, self._sequence, 2, len(payload)) + payload
        self._sequence += 1

        for subscriber in self._subscribers:
            subscriber.write(frames)
            self.was_heard = True

    async def _serve(self, handler: Handler, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(writer)
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            await handler(reader, writer)

        self._connections.discard(writer)
        self._subscribers.discard(writer)
        writer.close()

    async def _serve_events(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(HANDSHAKE)
        self._subscribers.add(writer)
        await reader.read()

    async def _serve_http(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            path, body = await read_http(reader)
            found = self._answer(path, body)
            status = b"404 Not Found" if found is None else b"200 OK"
            writer.write(http_message(b"HTTP/1.1 " + status, found))

    def _answer(self, path: str, body: bytes) -> object:
        match path:
            case "/v1/completions":
                request = json.loads(body)
                details = {"cached_tokens": self.complete(request["model"], request["prompt"])}
                usage = {
                    "prompt_tokens": len(request["prompt"]),
                    "completion_tokens": 1,
                    "prompt_tokens_details": details,
                }
                return {"choices": [{"text": "a", "finish_reason": "length"}], "usage": usage}
            case "/v1/models":
                cards = [{"id": name, "root": f"/{name}", "parent": MODEL} for name in self._adapters]
                return {"data": [card | {"owned_by": "vllm"} for card in [{"id": MODEL}, *cards]]}
            case "/kv_event_sources":
                endpoint = f"tcp://{self._host}:{EVENTS_PORT}"
                return {"0": {"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": endpoint, "topic": ""}}
        return {"/metrics": METRICS, "/health": b"", "/version": {"version": "0.32.0"}}.get(path)


def http_message(head: bytes, body: object) -> bytes:
    """Bytes are sent as text, and anything else as JSON."""
    kind, data = (b"text/plain", body) if isinstance(body, bytes) else (b"application/json", json.dumps(body).encode())
    return b"%s\r\ncontent-type: %s\r\ncontent-length: %d\r\n\r\n%s" % (head, kind, len(data), data)


async def read_http(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    """A request's path or a response's status, and the body, which must not be chunked."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    length = head.partition("\ncontent-length:")[2].partition("\r")[0]
    return head.split(" ", 2)[1], await reader.readexactly(int(length or 0))


def message_pack(value: Any) -> bytes:
    """A tuple has token ids, and bytes are a hash, of which vLLM publishes the last 64 bits."""
    kind = type(value)
    if kind is list:
        return struct.pack(">BH", 0xDC, len(value)) + b"".join(map(message_pack, value))
    if kind is tuple:
        typed = [0xCE] * (2 * len(value))
        typed[1::2] = value
        return struct.pack(">BH" + "BI" * len(value), 0xDC, len(value), *typed)
    if kind is bytes:
        return b"\xcf%s" % value[-8:]
    if kind is str:
        return b"\xd9%c%s" % (len(value), value.encode())
    if kind is float:
        return struct.pack(">Bd", 0xCB, value)
    return b"\xc0" if value is None else struct.pack(">BI", 0xCE, value)
