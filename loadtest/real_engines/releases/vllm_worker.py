"""A worker for vLLM's engine that has a model's layers, but no weights and no cache memory, and makes tokens up."""

import math
from dataclasses import dataclass
from typing import Any

import torch
from vllm.config import set_current_vllm_config
from vllm.distributed import ensure_model_parallel_initialized, init_distributed_environment
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingWorkerMetadata
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.kv_cache_planning import get_global_kv_cache_groups
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheGroup, KVCacheLayerConfig, MambaSpec
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs
from vllm.v1.worker.worker_base import CompilationTimes, WorkerBase

from loadtest.real_engines.releases.layouts import Layer
from loadtest.real_engines.releases.workload import CONTEXT_SPANS, TOKEN_IDS


@dataclass(frozen=True)
class Geometry:
    """The lengths in tokens that a workload needs to know."""

    alignment: int
    span: int

    @staticmethod
    def of(groups: list[KVCacheGroup]) -> "Geometry":
        alignment = math.lcm(*(group.block_size for group in groups if group.prefix_cacheable))
        return Geometry(alignment, max(96, 3 * alignment, *map(reach, groups)))


class WeightlessWorker(WorkerBase):  # type: ignore[misc]
    def init_device(self) -> None:
        self._layers = [Layer(**layer) for layer in self.vllm_config.additional_config["layers"]]
        self._prompt_lengths: dict[str, int] = {}

    def load_model(self) -> None:
        if self._layers:
            return
        with set_current_vllm_config(self.vllm_config):
            init_distributed_environment(1, 0, self.distributed_init_method, 0, backend="gloo")
            ensure_model_parallel_initialized(1, 1)
            with set_default_torch_dtype(self.model_config.dtype), WithoutMemory(), torch.device("meta"):
                self._model = initialize_model(self.vllm_config)

    def get_kv_cache_layer_configs(self) -> Any:
        if not self._layers:
            with set_current_vllm_config(self.vllm_config):
                return get_kv_cache_layer_configs(self.vllm_config)

        alignment = math.lcm(*(layer.block_size for layer in self._layers))
        return {f"layers.{number}": layer_config(layer, alignment) for number, layer in enumerate(self._layers)}

    def determine_available_memory(self) -> int:
        """Sizes the cache for the longest request and a few finished ones, so that evictions come soon."""
        groups = get_global_kv_cache_groups(self.vllm_config, [self.get_kv_cache_layer_configs()])
        span = Geometry.of(groups).span
        self.model_config.max_model_len = CONTEXT_SPANS * span

        blocks = sum(self._room_in_tokens(group, span) // group.block_size + 4 for group in groups)
        self.cache_config.num_gpu_blocks_override = blocks
        return 1 << 40

    def update_max_model_len(self, max_model_len: int) -> None:
        pass

    def initialize_from_config(self, kv_cache_config: object) -> None:
        pass

    def compile_or_warm_up_model(self) -> CompilationTimes:
        return CompilationTimes(0, 0)

    def get_supported_tasks(self) -> tuple[str, ...]:
        return ("generate",)

    def execute_model(self, step: SchedulerOutput) -> ModelRunnerOutput:
        running = step.scheduled_cached_reqs
        computed = dict(zip(running.req_ids, running.num_computed_tokens, strict=True))
        for request in step.scheduled_new_reqs:
            computed[request.req_id] = request.num_computed_tokens
            self._prompt_lengths[request.req_id] = len(request.prompt_token_ids)

        sampled = [self._sample(name, computed[name] + count) for name, count in step.num_scheduled_tokens.items()]
        self._output = ModelRunnerOutput(req_ids=list(step.num_scheduled_tokens), sampled_token_ids=sampled)
        if step.kv_connector_metadata is not None:
            self._output.kv_connector_output = finish_transfers(step.kv_connector_metadata)
        return self._output

    def sample_tokens(self, grammar: object) -> ModelRunnerOutput:
        return self._output

    def _room_in_tokens(self, group: KVCacheGroup, span: int) -> int:
        if not group.prefix_cacheable:
            two_steps: int = 2 * self.scheduler_config.max_num_batched_tokens
            return reach(group) + two_steps if reach(group) else 0

        is_full = issubclass(group.manager_cls, managers.FullAttentionManager)
        return CONTEXT_SPANS * span + 4 * (span if is_full else reach(group))

    def _sample(self, request: str, position: int) -> list[int]:
        """A repeated prompt gets the same reply, so the engine holds some blocks twice."""
        prompt_length = self._prompt_lengths[request]
        if position < prompt_length:
            return []
        return [TOKEN_IDS[hash((prompt_length, position)) % len(TOKEN_IDS)]]


class WithoutMemory(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Tensors that a model asks for on the GPU get a shape only."""

    def __torch_function__(self, function: Any, types: object, arguments: Any = (), named: Any = None) -> Any:
        named = dict(named or {})
        if str(named.get("device")).startswith(("cuda", "0")):
            named["device"] = "meta"
        named.pop("pin_memory", None)
        return function(*arguments, **named)


def finish_transfers(jobs: Any) -> KVConnectorOutput:
    """Copies to and from the CPU tier end in the step that begins them."""
    done = dict.fromkeys([*jobs.load_jobs, *jobs.store_jobs], 1)
    return KVConnectorOutput(
        finished_recving={job.req_id for job in jobs.load_jobs.values() if not job.sync},
        kv_connector_worker_meta=OffloadingWorkerMetadata(done) if done else None,
    )


def reach(group: KVCacheGroup) -> int:
    """The tokens of a group's window or chunk, or else 0."""
    parameters = group.manager_config.params
    return getattr(parameters, "sliding_window", 0) or getattr(parameters, "attention_chunk_size", 0)


def layer_config(layer: Layer, alignment: int) -> KVCacheLayerConfig:
    # With equal bytes in all blocks, vLLM's planning keeps the block sizes.
    heads = alignment // layer.block_size
    attention = AttentionSpec(block_size=layer.block_size, num_kv_heads=heads, head_size=64, dtype=torch.bfloat16)
    match layer.kind:
        case "full":
            return managers.FullAttentionManager.layer_config(attention)
        case "window":
            return managers.SlidingWindowManager.layer_config(attention, sliding_window=layer.reach)
        case "chunked":
            return managers.ChunkedLocalAttentionManager.layer_config(attention, attention_chunk_size=layer.reach)
        case "mamba":
            state = MambaSpec(block_size=layer.block_size, shapes=((attention.page_size_bytes,),), dtypes=(torch.int8,))
            checkpoints = {"num_prefill_checkpoint_blocks": 1, "prefill_checkpoint_alignment": 16}
            options = checkpoints if layer.has_inner_checkpoints else {}
            return managers.MambaManager.layer_config(state, enable_prefix_caching=True, **options)
