"""A plug-in that gives vLLM 0.32 its CPU tier on a machine without a GPU.

vLLM's own worker moves blocks with a GPU's streams, and refuses to start without one. Only that worker is replaced.
The scheduler, the tiers, the transport between engines and the events remain vLLM's.
"""

import time
from pathlib import Path
from typing import Any

from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

# An idle engine with a `p2p` tier takes a thousand steps a second. This pause leaves the processors to others.
SECONDS_PER_STEP = 0.02


class PlainCopyWorker(OffloadingWorker):  # type: ignore[misc]
    """Every job is complete when it has been submitted."""

    def __init__(self, layers: list[tuple[Any, Any]]) -> None:
        """`layers` has the engine's cache and the CPU tier of each layer, as tensors with a row per block."""
        self._layers = layers
        self._unreported: list[int] = []

    def submit_store(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        for cache, tier in self._layers:
            tier[rows(dst_spec)] = cache[rows(src_spec)]
        self._unreported.append(job_id)
        return True

    def submit_load(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        for cache, tier in self._layers:
            cache[rows(dst_spec)] = tier[rows(src_spec)]
        self._unreported.append(job_id)
        return True

    def get_finished(self) -> list[Any]:
        time.sleep(SECONDS_PER_STEP)
        jobs, self._unreported = self._unreported, []
        return [TransferResult(job_id=job, success=True) for job in jobs]

    def wait(self, job_ids: set[int]) -> None:
        pass


def rows(spec: Any) -> list[int]:
    return [int(block) for block in spec.block_ids]


class PlainCopySpec(TieringOffloadingSpec):  # type: ignore[misc]
    def get_worker(self, kv_caches: Any) -> PlainCopyWorker:
        if self.blocks_per_chunk != 1 or len(kv_caches.group_data_refs) != 1:
            raise ValueError("the plug-in copies single blocks of a model with one kind of attention")
        sizes = self.kv_bytes_per_chunk, self.cpu_page_size_per_worker
        self._region = SharedOffloadRegion(self._engine_id, self.num_chunks, 0, *sizes)
        pages = [(layer.tensor, layer.page_size_bytes) for layer in kv_caches.tensors]
        return PlainCopyWorker(
            [(tensor.view(-1, size), self._region.create_next_worker_view(size)) for tensor, size in pages]
        )

    def get_manager(self) -> Any:
        """The scheduler maps the tier after the worker. Its file would outlast an engine that is killed."""
        manager = super().get_manager()
        Path(self._scheduler_mmap.mmap_path).unlink(missing_ok=True)
        return manager
