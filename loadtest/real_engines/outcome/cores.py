"""The recorder's engine cores, with larger caches and given replies. Import this after `pretend_gpu()`."""

import json
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from vllm.config import VllmConfig
from vllm.distributed.kv_events import KVEventBatch
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.v1.core.kv_cache_planning import get_global_kv_cache_groups
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine import EngineCoreOutput

from loadtest.real_engines.outcome.cells import Cell
from loadtest.real_engines.outcome.prompts import Prompt
from loadtest.real_engines.releases import vllm_engine
from loadtest.real_engines.releases.layouts import MODELS
from loadtest.real_engines.releases.recordings import Json
from loadtest.real_engines.releases.vllm_worker import WeightlessWorker

CORES = 8
CONTEXT_TOKENS = 16_384
BATCH_SEQUENCES = 64


@dataclass(frozen=True)
class Step:
    sequences: int
    tokens: int
    outputs: list[EngineCoreOutput]
    batches: list[KVEventBatch]


class Core(vllm_engine.Engine):
    def __init__(self, config: VllmConfig, has_cpu_tier: bool) -> None:
        super().__init__(config, 0, has_cpu_tier)
        self.cache_config = config.cache_config
        self.scheduler = self._core.scheduler
        self._worker: ScriptedWorker = self._core.model_executor.driver_worker.worker
        self._batches: list[KVEventBatch] = []
        self._transferred: set[str] = set()

    @property
    def attention_block_tokens(self) -> int:
        """Windows may have smaller blocks."""
        return int(max(group.block_size for group in self.scheduler.kv_cache_config.kv_cache_groups))

    def add(self, name: str, prompt: Prompt, reply: list[int], is_transferred: bool) -> None:
        """A prompt whose KV cache is transferred takes its blocks like any other, but one token's work in a step."""
        if is_transferred:
            self._transferred.add(name)
        self._worker.replies[name] = reply
        pictures = [
            MultiModalFeatureSpec(None, "image", picture.digest, PlaceholderRange(position, picture.tokens))
            for position, picture in prompt.pictures.items()
        ]

        request = vllm_engine.EncodedRequest(
            request_id=name,
            prompt_token_ids=prompt.tokens,
            mm_features=pictures,
            sampling_params=SamplingParams(max_tokens=len(reply), ignore_eos=True),
            pooling_params=None,
            block_hasher=self._core.request_block_hasher,
        )
        self._core.add_request(request)

    def step(self) -> Step:
        self._batches = []
        by_client, _ = self._core.step_fn()
        scheduled = self._worker.scheduled_tokens
        tokens = sum(1 if name in self._transferred else count for name, count in scheduled.items())
        return Step(len(scheduled), tokens, by_client[0].outputs if by_client else [], self._batches)

    def tier_labels(self) -> list[Json]:
        """Those of `vllm:kv_offload_config_info`."""
        connector = self.scheduler.connector
        return list(connector.connector_scheduler.manager.config_info()) if connector else []

    def _publish(self, batch: KVEventBatch) -> None:
        self._batches.append(batch)


class ScriptedWorker(WeightlessWorker):
    """Generates the reply that the client will put into its history, so that the reply's blocks can be reused."""

    def init_device(self) -> None:
        super().init_device()
        self.replies: dict[str, list[int]] = {}
        # Of the last step, by request.
        self.scheduled_tokens: dict[str, int] = {}

    def determine_available_memory(self) -> int:
        groups = get_global_kv_cache_groups(self.vllm_config, [self.get_kv_cache_layer_configs()])
        sizes = [group.block_size for group in groups]
        blocks = self.vllm_config.additional_config["cache_tokens"] // max(sizes)
        # DeepSeek V4 has windows with tiny blocks. One step needs thousands of those.
        blocks += sum(CONTEXT_TOKENS // size for size in sizes if size < max(sizes))

        self.model_config.max_model_len = CONTEXT_TOKENS
        self.cache_config.num_gpu_blocks_override = blocks
        return 1 << 40

    def execute_model(self, step: SchedulerOutput) -> Any:
        self.scheduled_tokens = step.num_scheduled_tokens
        return super().execute_model(step)

    def _sample(self, request: str, position: int) -> list[int]:
        index = position - self._prompt_lengths[request]
        return [self.replies[request][index]] if index >= 0 else []


def build_cores(cell: Cell) -> list[Core]:
    layout = MODELS[cell.layout]
    layout = replace(layout, arguments=layout.arguments | cell.arguments | {"async_scheduling": False})

    cores = []
    with TemporaryDirectory() as model:
        Path(model, "config.json").write_text(json.dumps(vllm_engine.model_config(layout)))
        for _ in range(CORES):
            config = vllm_engine.configure(layout, model)
            config.parallel_config.worker_cls = f"{__name__}.ScriptedWorker"
            config.scheduler_config.max_num_seqs = BATCH_SEQUENCES
            config.additional_config["cache_tokens"] = cache_tokens(cell)
            cores.append(Core(config, cell.has("cpu-tier")))
    return cores


def cache_tokens(cell: Cell) -> int:
    """Of one core's GPU. A hybrid model's windows and states take a part of that room."""
    if cell.has("cpu-tier"):
        return 26_000
    return 40_000 if cell.has("overflow") else 64_000
