"""Prints what each page size costs in hits, for the same requests to the SGLang on Python's path."""

import base64

from loadtest.real_engines.releases.pairs import REQUESTS, Features
from loadtest.real_engines.releases.sglang_engine import Engine
from loadtest.real_engines.releases.workload import Workload

PAGE_SIZES = [1, 16, 64]
# A prompt has about two spans.
SPANS = [256, 2048]
# Nothing is evicted, so that only the page size differs.
GPU_SIZE = 1 << 30


def main() -> None:
    for span in SPANS:
        for page_size in PAGE_SIZES:
            engine = Engine(page_size, has_windows=False, features=Features(), rank=0, gpu_size=GPU_SIZE)
            lines = Workload("page-sizes", 1, span, Features()).run([engine], REQUESTS)

            tokens = sum(len(line["tokens"]) for line in lines) / REQUESTS
            cached = sum(line["cached"] for line in lines) / REQUESTS
            event_bytes = sum(len(base64.b64decode(message)) for line in lines for message in line["messages"])
            print(
                f"pages of {page_size:2}: {cached:.0f} of {tokens:.0f} tokens cached ({cached / tokens:.1%}),"
                f" {event_bytes // REQUESTS} bytes of events for each request",
                flush=True,
            )


if __name__ == "__main__":
    main()
