"""vLLM's own engine core, with its cache planning, scheduler and events, on a worker without weights."""

import base64
import json
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
from transformers import CONFIG_MAPPING
from vllm.config import KVEventsConfig, KVTransferConfig, VllmConfig
from vllm.distributed.kv_events import BlockRemoved, KVEventBatch
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.engine.arg_utils import EngineArgs
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.usage.usage_lib import UsageContext
from vllm.v1.engine import EngineCoreOutput
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.request import Request

from loadtest.real_engines.releases.layouts import Layout
from loadtest.real_engines.releases.pairs import Features
from loadtest.real_engines.releases.recordings import Json, write_lines
from loadtest.real_engines.releases.vllm_worker import Geometry, reach
from loadtest.real_engines.releases.workload import ADAPTERS, Prompt, Workload

CONTEXT_TOKENS = 65536
PLACEHOLDER_TOKEN = 5
# In caches of the GPU.
CPU_TIER_SIZE = 3


def record(name: str, layout: Layout, features: Features, file: Path) -> None:
    """The first line describes the layout. Each further line has a request, its cached tokens and its messages."""
    if features.has_draft_model:
        # This is all that EAGLE or MTP changes in the cache.
        VllmConfig._resolve_num_hash_lookahead_tokens = lambda _: 1

    config = model_config(layout)
    with TemporaryDirectory() as model:
        Path(model, "config.json").write_text(json.dumps(config))
        ranks = [Engine(configure(layout, model), rank, bool(features.tier)) for rank in range(features.ranks)]
    engine = ranks[0]
    geometry = Geometry.of(engine.groups)
    lines = Workload(name, geometry.alignment, geometry.span, features).run([*ranks], layout.requests)

    if not engine.evicted_blocks or not any(line["cached"] for line in lines):
        raise RuntimeError("a recording needs hits and evictions. Change the cache's size in vllm_worker.py.")

    heading = {
        "groups": engine.describe_groups(),
        "arguments": layout.arguments,
        "evicted": engine.evicted_blocks,
        "config": config,
    }
    write_lines(file, [heading, *lines])


def model_config(layout: Layout) -> Json:
    config: Json = json.loads(CONFIG_MAPPING[layout.model_type]().to_json_string())
    config |= {"architectures": [layout.architecture], "max_position_embeddings": CONTEXT_TOKENS}
    for layer in layout.layers:
        if layer.kind == "chunked":
            config["attention_chunk_size"] = layer.reach
    return config | layout.changes


def configure(layout: Layout, model: str) -> VllmConfig:
    arguments = EngineArgs(
        model=model,
        dtype="bfloat16",
        skip_tokenizer_init=True,
        enforce_eager=True,
        enable_prefix_caching=True,
        max_num_seqs=8,
        kv_events_config=KVEventsConfig(enable_kv_cache_events=True, publisher="null"),
        worker_cls="loadtest.real_engines.releases.vllm_worker.WeightlessWorker",
        additional_config={"layers": [asdict(layer) for layer in layout.layers]},
        **layout.arguments,
    )
    return arguments.create_engine_config(UsageContext.OPENAI_API_SERVER)


class EncodedRequest(Request):  # type: ignore[misc]
    """Its pictures are in the blocks' hashes, but the scheduler need not plan a vision encoder."""

    has_encoder_inputs = False


class Engine:
    def __init__(self, config: VllmConfig, rank: int, has_cpu_tier: bool) -> None:
        self._core = EngineCore(config, UniProcExecutor, True)
        if has_cpu_tier:
            self._add_cpu_tier(config)
        self._rank = rank
        self._core.scheduler.kv_event_publisher.publish = self._publish
        self._messages: list[str] = []
        self.groups = self._core.scheduler.kv_cache_config.kv_cache_groups
        self.evicted_blocks = 0

    def generate(self, name: str, prompt: Prompt) -> tuple[int, list[int]]:
        adapter = None
        if prompt.adapter:
            adapter = LoRARequest(prompt.adapter, [*ADAPTERS].index(prompt.adapter) + 1, ADAPTERS[prompt.adapter])
        pictures = [
            MultiModalFeatureSpec(None, "image", identity.decode(), PlaceholderRange(place.start, len(place)))
            for identity, place in prompt.pictures()
        ]

        request = EncodedRequest(
            request_id=name,
            prompt_token_ids=[PLACEHOLDER_TOKEN if token < 0 else token for token in prompt.tokens],
            mm_features=pictures,
            lora_request=adapter,
            cache_salt=prompt.salt,
            sampling_params=SamplingParams(max_tokens=prompt.reply_length, ignore_eos=True),
            pooling_params=None,
            block_hasher=self._core.request_block_hasher,
        )
        self._core.add_request(request)

        outputs: list[EngineCoreOutput] = []
        for _ in range(len(prompt.tokens) + 2 * prompt.reply_length + 10):
            by_client, _ = self._core.step_fn()
            outputs += by_client[0].outputs if by_client else []
            if not self._core.scheduler.has_requests() and not self._core.batch_queue:
                return outputs[0].prefill_stats.num_cached_tokens, list(request.output_token_ids)
        raise RuntimeError(f"the scheduler does not finish request {name}")

    def take_messages(self) -> list[str]:
        messages, self._messages = self._messages, []
        return messages

    def describe_groups(self) -> str:
        """As in `5 SlidingWindow(1024)/16 + 1 FullAttention/64`, where the last numbers are block sizes."""
        counts: Counter[str] = Counter()
        for group in self.groups:
            kind = group.manager_cls.__name__.removesuffix("Manager")
            tokens = f"({reach(group)})" if reach(group) else ""
            counts[f"{kind}{tokens}/{group.block_size}"] += 1
        return " + ".join(f"{count} {group}" for group, count in counts.items())

    def _add_cpu_tier(self, config: VllmConfig) -> None:
        """Only the scheduler gets the connector, whose other half would need a GPU."""
        plain = self._core.scheduler
        cache = plain.kv_cache_config
        tier = {"cpu_bytes_to_use": 1}
        config.kv_transfer_config = KVTransferConfig(kv_connector="OffloadingConnector", kv_role="kv_both")
        config.kv_transfer_config.kv_connector_extra_config = tier
        block_bytes = build_offloading_config(config, cache).worker_kv_bytes_per_block
        tier["cpu_bytes_to_use"] = CPU_TIER_SIZE * cache.num_blocks * block_bytes

        outputs = plain.structured_output_manager
        self._core.scheduler = type(plain)(
            config, cache, outputs, plain.block_size, plain.hash_block_size, collect_stats=True
        )

    def _publish(self, batch: KVEventBatch) -> None:
        batch.data_parallel_rank = self._rank
        self.evicted_blocks += sum(len(event.block_hashes) for event in batch.events if isinstance(event, BlockRemoved))
        self._messages.append(base64.b64encode(msgspec.msgpack.encode(batch)).decode())
