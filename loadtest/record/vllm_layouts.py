"""Records layouts with the vLLM on Python's path. Arguments: the files to write, each named after its layout."""

import gc
import importlib
import sys
from functools import partial
from pathlib import Path

from absent_gpu import pretend_gpu
from layouts import all_layouts
from recordings import record_in_fork

# vLLM imports these late, which would cost each fork seconds.
COMMON_MODULES = ["vllm.model_executor.models.deepseek_v2", "vllm.v1.attention.backends.flash_attn"]


def main() -> None:
    pretend_gpu()
    from vllm_engine import record

    for module in COMMON_MODULES:
        importlib.import_module(module)

    # Otherwise each fork's garbage collector visits, and so copies, all that was imported.
    gc.freeze()
    layouts = all_layouts()
    for file in map(Path, sys.argv[1:]):
        name = file.name.removesuffix(".jsonl.gz")
        record_in_fork(name, partial(record, name, layouts[name], file))


if __name__ == "__main__":
    main()
