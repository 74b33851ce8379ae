"""A rank runs one core with modelled step times, publishes its KV events, and counts its work."""

import asyncio
import itertools
import time
from collections import Counter
from dataclasses import dataclass, field

from vllm.distributed.kv_events import BlockRemoved, BlockStored, ZmqEventPublisher
from vllm.v1.engine import EngineCoreOutput

from loadtest.real_engines.outcome.clock import now
from loadtest.real_engines.outcome.cores import Core, Step
from loadtest.real_engines.outcome.prompts import Prompt
from loadtest.real_engines.outcome.results import Work
from loadtest.real_engines.releases.play_layout import MODEL
from loadtest.real_engines.releases.recordings import Json

# Replies have few and long steps, which saves CPU time.
STEP_SECONDS = 0.06
SEQUENCE_SECONDS = 0.001
PREFILL_TOKEN_SECONDS = 0.0001
# vLLM binds a free port of VLLM_HOST_IP, which is on loopback.
FREE_PORT = "tcp://*:0"
# Those of llm-d's guide. Its router expects the same ports on every engine's host.
HTTP_PORT = 8000
EVENTS_PORT = 5556
REPLAY_PORT = 5559
GAUGES = ["num_requests_running", "num_requests_waiting", "kv_cache_usage_perc"]


class PodPublisher(ZmqEventPublisher):  # type: ignore[misc]
    """Publishes as in llm-d's guide, with a loopback address in place of the pod's."""

    def __init__(self, host: str) -> None:
        topic = f"kv@{host}:{HTTP_PORT}@{MODEL}"
        super().__init__(0, f"tcp://{host}:{EVENTS_PORT}", f"tcp://{host}:{REPLAY_PORT}", topic=topic)

    @staticmethod
    def _is_bind_endpoint(_: str) -> bool:
        """vLLM would connect to an address without a wildcard."""
        return True


@dataclass
class Generation:
    prompt_tokens: int
    cached_tokens: int = 0
    arrived_at: float = field(default_factory=now)
    last_token_at: float = 0
    has_begun: asyncio.Event = field(default_factory=asyncio.Event)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)


class Rank:
    def __init__(self, core: Core, number: int, has_events: bool, slowdown: int, host: str | None) -> None:
        """With a `host` of its own, the rank has fixed ports."""
        self.core = core
        self.number = number
        self.host = host
        self.work = Work()
        # A reply is unique, so it tells which rank has served a request.
        self.replies: set[tuple[int, ...]] = set()
        # By the names of vLLM's metrics. As in vLLM, they change at the end of a step.
        self._counts: Counter[str] = Counter()
        self._gauges: dict[str, float] = {}
        self._first_token_seconds = 0.0
        self._later_token_seconds = 0.0

        self._slowdown = slowdown
        self._publisher: ZmqEventPublisher | None = None
        if has_events:
            self._publisher = PodPublisher(host) if host else ZmqEventPublisher(number, FREE_PORT, FREE_PORT)
        self._names = map(str, itertools.count())
        self._open: dict[str, Generation] = {}
        self._has_work = asyncio.Event()

    @property
    def open_requests(self) -> int:
        return len(self._open)

    def generate(self, prompt: Prompt, reply: list[int], is_transferred: bool = False) -> Generation:
        name = next(self._names)
        self.core.add(name, prompt, reply, is_transferred)
        self.work.transferred_requests += is_transferred
        self._open[name] = Generation(len(prompt.tokens))
        self.replies.add(tuple(reply))
        self._has_work.set()
        return self._open[name]

    async def run(self) -> None:
        while await self._has_work.wait():
            due = now()
            while self.core.scheduler.has_requests():
                step = self.core.step()
                due += duration(step)
                await asyncio.sleep(due - now())
                self._finish(step)
            self._has_work.clear()

    def metrics(self) -> dict[str, float]:
        """Times are in real seconds, as KVAtlas sees them."""
        return {
            **self._counts,
            **self._gauges,
            "time_to_first_token_seconds_sum": self._first_token_seconds * self._slowdown,
            "inter_token_latency_seconds_sum": self._later_token_seconds * self._slowdown,
        }

    def event_source(self) -> Json | None:
        if not self._publisher:
            return None
        config = self._publisher.get_publisher_config()
        sockets = {"endpoint": config.endpoint, "replay_endpoint": config.replay_endpoint}
        return {"enable_kv_cache_events": True, "topic": config.topic, **sockets}

    def expire_replay(self) -> None:
        """Leaves only the newest message for replays, as if the engine had run for long."""
        if self._publisher:
            self._publisher._event_queue.join()
            while len(self._publisher._buffer) > 1:
                self._publisher._buffer.popleft()
                self.work.expired_messages += 1

    def _finish(self, step: Step) -> None:
        for batch in step.batches:
            removals = [event for event in batch.events if isinstance(event, BlockRemoved) and event.medium == "GPU"]
            self.work.evicted_blocks += sum(len(event.block_hashes) for event in removals)
            stores = [event for event in batch.events if isinstance(event, BlockStored)]
            self.work.picture_blocks += sum(bool(keys) for event in stores for keys in event.extra_keys or [])
            if self._publisher:
                batch.ts = time.time()
                self._publisher.publish(batch)

        self.work.computed_tokens += step.tokens
        for output in step.outputs:
            self._deliver(output)

        running, waiting = self.core.scheduler.get_request_counts()
        self._counts["iteration_tokens_total_count"] += 1
        self._gauges = dict(zip(GAUGES, [running, waiting, self.core.scheduler.kv_cache_manager.usage], strict=True))

    def _deliver(self, output: EngineCoreOutput) -> None:
        """Each output has one token."""
        generation = self._open[output.request_id]
        if generation.has_begun.is_set():
            # Decoding is the same work wherever a request goes. Computing a preempted request again still counts.
            self.work.computed_tokens -= 1
            self._counts["inter_token_latency_seconds_count"] += 1
            self._later_token_seconds += now() - generation.last_token_at
        else:
            self._begin(generation, output)
        generation.last_token_at = now()
        self._counts["generation_tokens_total"] += 1

        if output.finished:
            self._counts["e2e_request_latency_seconds_count"] += 1
            del self._open[output.request_id]
            generation.has_ended.set()

    def _begin(self, generation: Generation, output: EngineCoreOutput) -> None:
        prefill = output.prefill_stats
        generation.cached_tokens = prefill.num_cached_tokens
        generation.has_begun.set()

        if not self.work.requests:
            self.work.first_cached_tokens = prefill.num_cached_tokens
        self.work.requests += 1
        self.work.prompt_tokens += generation.prompt_tokens
        self.work.cached_tokens += prefill.num_cached_tokens
        self.work.tier_hit_tokens += prefill.num_external_cached_tokens

        self._first_token_seconds += now() - generation.arrived_at
        self._counts.update(
            time_to_first_token_seconds_count=1,
            prompt_tokens_total=generation.prompt_tokens,
            prompt_tokens_cached_total=prefill.num_cached_tokens,
            prefix_cache_hits_total=prefill.num_local_cached_tokens,
            external_prefix_cache_hits_total=prefill.num_external_cached_tokens,
        )


def duration(step: Step) -> float:
    if not step.sequences:
        return SEQUENCE_SECONDS
    return STEP_SECONDS + step.sequences * SEQUENCE_SECONDS + (step.tokens - step.sequences) * PREFILL_TOKEN_SECONDS


class LeastLoaded:
    """Chooses the rank with the fewest open requests. Ties rotate."""

    def __init__(self, ranks: list[Rank]) -> None:
        self._ranks = list(ranks)

    def add(self, ranks: list[Rank]) -> None:
        self._ranks += ranks

    def choose(self) -> Rank:
        self._ranks.append(self._ranks.pop(0))
        return min(self._ranks, key=lambda rank: rank.open_requests)
