"""Records the cache of the SGLang on Python's path. Arguments: the files to write, each named after its set-up."""

import gc
import sys
from functools import partial
from pathlib import Path

from loadtest.real_engines.releases.pairs import REQUESTS, Setup, all_setups
from loadtest.real_engines.releases.recordings import TEST_MODEL, Json, record_in_fork, write_lines
from loadtest.real_engines.releases.sglang_engine import SPAN, WINDOW, Engine
from loadtest.real_engines.releases.templates import read_json
from loadtest.real_engines.releases.workload import Workload

PAGE_SIZES = {"pages-of-16": 16, "pages-of-1": 1, "pages-and-windows": 16}


def record(setup: Setup, file: Path) -> None:
    """The file has the form that `vllm_engine.py` writes."""
    page_size = PAGE_SIZES[setup.layout]
    ranks = [Engine(page_size, setup.is_upper_bound, setup.features, rank) for rank in range(setup.features.ranks)]
    lines = Workload(setup.name, page_size, SPAN, setup.features).run([*ranks], REQUESTS)

    config: Json = read_json(TEST_MODEL / "config.json")
    if setup.is_upper_bound:
        config |= {"sliding_window": WINDOW, "layer_types": ["sliding_attention", "full_attention"]}
    heading = {"server": "sglang", "groups": f"FullAttention/{page_size}", "arguments": {}, "config": config}
    write_lines(file, [heading, *lines])


def main() -> None:
    gc.freeze()
    for file in map(Path, sys.argv[1:]):
        setup = all_setups("sglang")[file.name.removesuffix(".jsonl.gz")]
        record_in_fork(setup.name, partial(record, setup, file))


if __name__ == "__main__":
    main()
