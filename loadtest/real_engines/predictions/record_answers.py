"""Records answers and metrics of working engines into testdata/, for stand-ins in tests.

python3 -m loadtest.real_engines.predictions.record_answers target/live \\
    sglang sglang-apart vllm-nixl vllm-refused vllm-offloading

Engines that already run are used as they are. `python3 -m loadtest.real_engines.predictions --stop` stops them all.
"""

import random
import re
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from loadtest.harness.engines import ADMIN_KEY, BOOTSTRAP_PORT, CLOSED_PORT, all_engines
from loadtest.harness.install import REPOSITORY, Installation
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Server, ask, call, wait_for

VERSIONS = {"sglang": "v1.0.2", "vllm": "v0.32.0"}
PROMPT = "The capital of France is"
CHAT = {"model": MODEL, "messages": [{"role": "user", "content": PROMPT}], "max_tokens": 3}
GENERATE = {
    "text": PROMPT,
    "sampling_params": {"max_new_tokens": 3, "temperature": 0},
    "return_logprob": True,
    "logprob_start_len": 0,
    "top_logprobs_num": 2,
}
ECHO = {"model": MODEL, "prompt": PROMPT, "max_tokens": 3, "temperature": 0, "echo": True, "logprobs": 2}
WITH_PROMPT_LOGPROBS: dict[str, tuple[str, dict[str, object]]] = {
    "generate.json": ("/generate", GENERATE),
    "generate.sse": ("/generate", GENERATE | {"stream": True}),
    "echo.json": ("/v1/completions", ECHO),
    "echo.sse": ("/v1/completions", ECHO | {"stream": True, "stream_options": {"include_usage": True}}),
}
FAILING: dict[str, tuple[str, dict[str, object]]] = {
    "chat.json": ("/v1/chat/completions", CHAT),
    "chat.sse": ("/v1/chat/completions", CHAT | {"stream": True}),
    "messages.sse": ("/v1/messages", CHAT | {"stream": True}),
    "responses.sse": ("/v1/responses", {"model": MODEL, "input": PROMPT, "store": False, "stream": True}),
    "generate.sse": ("/generate", {"text": PROMPT, "stream": True}),
}


@dataclass(frozen=True)
class Recorder:
    installation: Installation

    def engine(self, name: str) -> Server:
        engine = all_engines(self.installation)[name]
        engine.start()
        engine.wait_until_ready()
        return engine

    def save(self, kind: str, folder: str, name: str, answer: tuple[int, str]) -> None:
        """Paths of the installation begin with /live in the file."""
        status, text = answer
        file = REPOSITORY / "testdata" / kind / folder / f"{VERSIONS[kind]}-{name}"
        file.parent.mkdir(exist_ok=True)
        file.write_text(text.replace(str(self.installation.root), "/live"))
        print(status, file.relative_to(REPOSITORY), flush=True)


def bootstrap_fields(port: int) -> dict[str, object]:
    return {"bootstrap_host": "127.0.0.1", "bootstrap_port": port, "bootstrap_room": random.getrandbits(62)}


def sglang(recorder: Recorder) -> None:
    engine = recorder.engine("sglang-a")
    for name, (path, body) in WITH_PROMPT_LOGPROBS.items():
        recorder.save("sglang", "answers", f"whole-{name}", call(engine.address, path, body))

    # Cache hits make `prefill_cache` the largest series of `sglang:realtime_tokens_total`.
    completion = {"model": MODEL, "prompt": list(range(100, 300)), "max_tokens": 1, "ignore_eos": True}
    for _ in range(4):
        ask(engine.address, "/v1/completions", completion)

    def page_after(tokens: float) -> tuple[int, str]:
        def find() -> tuple[int, str] | None:
            page = call(engine.address, "/metrics")
            return page if decoded_tokens(page[1]) >= tokens + 3 else None

        return wait_for("three more tokens", find, pause=0.1)

    page = call(engine.address, "/metrics")
    with ThreadPoolExecutor() as pool:
        pool.submit(ask, engine.address, "/v1/completions", completion | {"max_tokens": 25})
        for number in (1, 2):
            page = page_after(decoded_tokens(page[1]))
            recorder.save("sglang", "metrics", f"generating-{number}.txt", page)


def decoded_tokens(page: str) -> float:
    return sum(map(float, re.findall(r'^sglang:realtime_tokens_total.*mode="decode".* (\S+)$', page, re.MULTILINE)))


def sglang_apart(recorder: Recorder) -> None:
    engines = {"prefill": recorder.engine("sglang-prefill-a"), "decode": recorder.engine("sglang-decode")}
    for role, engine in engines.items():
        recorder.save(
            "sglang", "answers", f"{role}-server-info.json", call(engine.address, "/server_info", key=ADMIN_KEY)
        )

    with ThreadPoolExecutor(len(FAILING)) as pool:
        for name, (path, body) in WITH_PROMPT_LOGPROBS.items():
            paired = body | bootstrap_fields(BOOTSTRAP_PORT)
            halves = {role: pool.submit(call, engine.address, path, paired) for role, engine in engines.items()}
            for role, half in halves.items():
                recorder.save("sglang", "answers", f"{role}-{name}", half.result())

        began = time.monotonic()
        failures = {
            name: pool.submit(call, engines["decode"].address, path, body | bootstrap_fields(CLOSED_PORT))
            for name, (path, body) in FAILING.items()
        }
        for name, failure in failures.items():
            recorder.save("sglang", "answers", f"no-bootstrap-{name}", failure.result())
        print(f"the decode engine gave up after {time.monotonic() - began:.0f} s")


def vllm_nixl(recorder: Recorder) -> None:
    """The engine must be new, so that it has made no transfer."""
    recorder.save("vllm", "metrics", "nixl-unused.txt", call(recorder.engine("vllm-decode").address, "/metrics"))


def vllm_refused(recorder: Recorder) -> None:
    """NIXL refuses the handshake between these two engines."""
    prefill, decode = recorder.engine("vllm-prefill"), recorder.engine("vllm-decode-updated")
    requests = {name: request for name, request in FAILING.items() if request[0] != "/generate"}
    for name, (path, body) in requests.items():
        limit = "max_output_tokens" if path == "/v1/responses" else "max_tokens"
        first = body | {limit: 1, "stream": False, "kv_transfer_params": {"do_remote_decode": True}}
        second = body | {"kv_transfer_params": ask(prefill.address, path, first)["kv_transfer_params"]}
        recorder.save("vllm", "answers", f"refused-handshake-{name}", call(decode.address, path, second))


def vllm_offloading(recorder: Recorder) -> None:
    engine = recorder.engine("vllm-p2p-a")
    ask(engine.address, "/v1/completions", {"model": MODEL, "prompt": list(range(100, 200)), "max_tokens": 2})
    recorder.save("vllm", "metrics", "offloading.txt", call(engine.address, "/metrics"))


RECORDINGS: dict[str, Callable[[Recorder], None]] = {
    "sglang": sglang,
    "sglang-apart": sglang_apart,
    "vllm-nixl": vllm_nixl,
    "vllm-refused": vllm_refused,
    "vllm-offloading": vllm_offloading,
}

if __name__ == "__main__":
    for recording in sys.argv[2:]:
        RECORDINGS[recording](Recorder(Installation(Path(sys.argv[1]).resolve())))
