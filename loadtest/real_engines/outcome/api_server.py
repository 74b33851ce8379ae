"""The part of vLLM's HTTP API that KVAtlas uses, before the ranks of one engine."""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

import vllm
from aiohttp import web

from loadtest.real_engines.outcome.cells import Cell
from loadtest.real_engines.outcome.cores import CONTEXT_TOKENS
from loadtest.real_engines.outcome.prompts import Prompt, encode, render
from loadtest.real_engines.outcome.ranks import GAUGES, HTTP_PORT, LeastLoaded, Rank
from loadtest.real_engines.releases.play_layout import MODEL
from loadtest.real_engines.releases.recordings import Json

# A header has the reply, so that routers do not find it in the body.
REPLY_HEADER = "x-scripted-reply"
RANK_HEADER = "x-data-parallel-rank"
PREFILL_HEADER = "x-llm-d-prefiller-host-port"
# llm-d reads a metric without a type as 0.
METRIC_TYPES = "".join(f"# TYPE vllm:{name} gauge\n" for name in GAUGES)
END_OF_STREAM = b"data: [DONE]\n\n"
# With `slow-tokens`. vLLM takes about as long for 200,000 tokens.
SLOW_TOKENS_SECONDS = 0.5
BODY_BYTES_MAX = 16 << 20


class ApiServer:
    def __init__(self, cell: Cell, ranks: list[Rank], prefill_ranks: Mapping[str, Rank] = {}) -> None:
        """With `prefill_ranks`, by their addresses, the server also does the work of llm-d's sidecar."""
        self._cell = cell
        self._ranks = ranks
        self._prefill_ranks = prefill_ranks
        self._balancer = LeastLoaded(ranks)
        self._info_metrics = "".join(map(self._info_of, ranks))

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        """Gives the engine's address."""
        application = web.Application(client_max_size=BODY_BYTES_MAX)
        application.router.add_post("/v1/chat/completions", self._complete)
        if self._cell.needs_engine_tokens:
            application.router.add_post("/v1/{api:.+}/render", self._render)
        application.router.add_route("*", "/{path:.*}", self._describe)

        runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        try:
            own_host = self._ranks[0].host
            await web.TCPSite(runner, own_host or "127.0.0.1", HTTP_PORT if own_host else 0).start()
            host, port = runner.addresses[0]
            yield f"{host}:{port}"
        finally:
            await runner.cleanup()

    async def _complete(self, request: web.Request) -> web.StreamResponse:
        """Only the first and the last token get a chunk, which saves CPU time."""
        prompt = await self._tokenize(request)
        reply = encode(json.loads(request.headers[REPLY_HEADER]))
        named_rank = request.headers.get(RANK_HEADER)
        rank = self._ranks[int(named_rank)] if named_rank else self._balancer.choose()

        if prefill_engine := request.headers.get(PREFILL_HEADER):
            await self._prefill_ranks[prefill_engine].generate(prompt, reply[:1]).has_ended.wait()
        generation = rank.generate(prompt, reply, is_transferred=bool(prefill_engine))

        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        # The client reports a request that a gateway gives up.
        with suppress(ConnectionResetError):
            await response.prepare(request)
            await generation.has_begun.wait()
            await response.write(token_chunk(None))

            await generation.has_ended.wait()
            usage = {
                "prompt_tokens": len(prompt.tokens),
                "completion_tokens": len(reply),
                "prompt_tokens_details": {"cached_tokens": generation.cached_tokens},
            }
            await response.write_eof(token_chunk("length") + chunk({"choices": [], "usage": usage}) + END_OF_STREAM)
        return response

    async def _render(self, request: web.Request) -> web.Response:
        """The scorer probes every API, and takes a 404 for an engine without render routes."""
        match request.match_info["api"]:
            case "chat/completions":
                self._ranks[0].work.rendered_prompts += 1
                return web.json_response({"token_ids": (await self._tokenize(request)).tokens})
            case "completions":
                return web.json_response([{"token_ids": encode((await request.json())["prompt"])}])
        return web.Response(status=400)

    async def _tokenize(self, request: web.Request) -> Prompt:
        messages = (await request.json())["messages"]
        if self._cell.has("slow-tokens"):
            await asyncio.sleep(SLOW_TOKENS_SECONDS)
        return render(messages)

    async def _describe(self, request: web.Request) -> web.Response:
        match request.path:
            case "/metrics":
                return web.Response(text=self._metrics())
            case "/health":
                return web.Response()
            case "/version":
                return web.json_response({"version": vllm.__version__})
            case "/v1/models":
                card = {"id": MODEL, "object": "model", "owned_by": "vllm", "max_model_len": CONTEXT_TOKENS}
                return web.json_response({"data": [card]})
            case "/kv_event_sources":
                sources = {rank.number: source for rank in self._ranks if (source := rank.event_source())}
                return web.json_response(sources)
        return web.Response(status=404)

    def _metrics(self) -> str:
        lines = [series(name, rank, {}, value) for rank in self._ranks for name, value in rank.metrics().items()]
        return METRIC_TYPES + "".join(lines) + self._info_metrics

    def _info_of(self, rank: Rank) -> str:
        cache = rank.core.cache_config
        # vLLM reports the blocks of all ranks together.
        labels = cache.metrics_info() | {"num_gpu_blocks": cache.num_gpu_blocks * len(self._ranks)}
        tiers = [series("kv_offload_config_info", rank, tier, 1) for tier in rank.core.tier_labels()]
        return series("cache_config_info", rank, labels, 1) + "".join(tiers)


def series(name: str, rank: Rank, labels: Json, value: float) -> str:
    further_labels = "".join(f',{label}="{text}"' for label, text in labels.items())
    return f'vllm:{name}{{engine="{rank.number}"{further_labels}}} {value}\n'


def token_chunk(finish_reason: str | None) -> bytes:
    return chunk({"choices": [{"index": 0, "delta": {"content": "word"}, "finish_reason": finish_reason}]})


def chunk(event: Json) -> bytes:
    return f"data: {json.dumps(event)}\n\n".encode()
