"""Models that vLLM renders by code of its own. With default settings, KVAtlas must get their tokens from the engine."""

import json
import random
import shutil
import statistics
import sysconfig
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from loadtest.harness.processes import Server, ask, call, wait_for
from loadtest.real_engines.releases.play_prompts import SCORE_FIELDS
from loadtest.real_engines.releases.recordings import TEST_MODEL, TESTDATA, Json, read_lines
from loadtest.real_engines.releases.release import Release
from loadtest.real_engines.releases.standalone import free_address

CONTEXT = 131072
DEEPSEEK = {
    "deepseek-v3.2": {"architectures": ["DeepseekV32ForCausalLM"], "model_type": "deepseek_v32"},
    "deepseek-v4": {"architectures": ["DeepseekV4ForCausalLM"], "model_type": "deepseek_v4"},
}
MISTRAL = {
    "dim": 128,
    "n_layers": 2,
    "head_dim": 32,
    "hidden_dim": 256,
    "n_heads": 4,
    "n_kv_heads": 2,
    "norm_eps": 1e-5,
    "vocab_size": 131072,
}
NAMES = [*DEEPSEEK, "mistral"]

MODEL = "model"
CHAT = "/v1/chat/completions"
# Each is one token in both vocabularies. With its blank it has 4.5 bytes, like a token of English prose.
WORDS = ["the", "and", "for", "not", "with", "that", "this", "from"]
SAMPLES = 9
# `epp.scorer_timeout` and `scorer.deadline`.
PICKER_TIMEOUT_MS = 200
SCORER_DEADLINE_MS = 10_000


def compare(release: Release, kvatlas: Path, names: list[str]) -> bool:
    random.seed(1)
    results = [compare_model(release, kvatlas, name) for name in names]
    print(f"encoders: {sum(results)} of {len(names)} without a difference", flush=True)
    return all(results)


def compare_model(release: Release, kvatlas: Path, name: str) -> bool:
    print(f"encoders/{name}", flush=True)
    folder = write_model(release.folder / "encoders" / name)
    with render_server(release, folder) as engine:
        expected = rendered_requests(engine)
        with gateway(kvatlas, folder.parent, engine) as (scorer, _):
            are_equal = compare_tokens("render routes", scorer, expected)
            for tokens in (1_000, 100_000):
                measure_delay(scorer, engine, tokens)

        # Only for information, because `/tokenize` does not take every request.
        with proxy_of(engine, has_render_routes=False) as proxy:
            with gateway(kvatlas, folder.parent, proxy.address) as (scorer, _):
                compare_tokens("without --enable-scale-out", scorer, expected)

        with proxy_of(engine, has_render_routes=True) as proxy:
            with gateway(kvatlas, folder.parent, proxy.address) as (scorer, front):
                return survives_frozen_routes(proxy, scorer, front) and are_equal


def write_model(folder: Path) -> Path:
    """DeepSeek gets the test model's vocabulary, and Mistral one that its library ships."""
    folder.mkdir(parents=True, exist_ok=True)
    context = {"max_position_embeddings": CONTEXT}
    if folder.name in DEEPSEEK:
        (folder / "config.json").write_text(json.dumps({**DEEPSEEK[folder.name], **context}))
        for file in ("tokenizer.json", "tokenizer_config.json"):
            shutil.copy(TEST_MODEL / file, folder)
    else:
        (folder / "params.json").write_text(json.dumps(MISTRAL | context))
        libraries = Path(sysconfig.get_path("purelib"))
        shutil.copy(libraries / "mistral_common/data/tekken_240911.json", folder / "tekken.json")
        # vLLM knows the format by this name. The file has an empty header and no tensors.
        (folder / "consolidated.safetensors").write_bytes((2).to_bytes(8, "little") + b"{}")
    return folder


def rendered_requests(engine: str) -> list[Json]:
    """The requests that the engine accepts, with its `token_ids`."""
    rendered = []
    for request in read_lines(TESTDATA / "vllm/prompts/requests.jsonl"):
        body = request["body"] | {"model": MODEL}
        status, answer = call(engine, f"{request['path']}/render", body)
        if status == 200:
            rendered.append(request | {"body": body, "token_ids": json.loads(answer)["token_ids"]})
    return rendered


def compare_tokens(label: str, scorer: str, expected: list[Json]) -> bool:
    differences = []
    for request in expected:
        question = {SCORE_FIELDS[request["path"]]: request["body"], "include_token_ids": True}
        status, answer = call(scorer, "/v1/score", question)
        if status != 200:
            differences.append(f"{request['case']} (status {status})")
        elif json.loads(answer)["token_ids"] != request["token_ids"]:
            differences.append(f"{request['case']} (other ids)")

    print(f"  {label}: {len(expected) - len(differences)} of {len(expected)} equal", *differences, sep="\n    ")
    return bool(expected) and not differences


def chat(tokens: int) -> Json:
    """No cache has this prompt."""
    return {"model": MODEL, "messages": [{"role": "user", "content": " ".join(random.choices(WORDS, k=tokens))}]}


def timed(address: str, path: str, body: Json) -> tuple[float, int, str]:
    """Milliseconds, the status and the answer."""
    began = time.perf_counter()
    status, answer = call(address, path, body)
    return (time.perf_counter() - began) * 1000, status, answer


def measure_delay(scorer: str, engine: str, tokens: int) -> None:
    rendering, scoring, picking = [], [], []
    for _ in range(SAMPLES):
        rendering.append(timed(engine, f"{CHAT}/render", chat(tokens)))
        scoring.append(timed(scorer, "/v1/score", {"chat": chat(tokens)}))
        picking.append(timed(scorer, "/v1/pick", {"chat": chat(tokens)}))
        # The engine may still work for a pick that has not waited.
        time.sleep(rendering[-1][0] / 1000)

    alone, score, pick = (statistics.median(ms for ms, _, _ in calls) for calls in (rendering, scoring, picking))
    length = json.loads(scoring[0][2]).get("prompt_tokens")
    with_tokens = sum(json.loads(answer).get("mode") == "tracking" for _, _, answer in picking)
    print(
        f"  {length} tokens, median: the engine alone {alone:.1f} ms, Score {score:.1f} ms, "
        f"Pick {pick:.1f} ms with tokens in {with_tokens} of {SAMPLES}"
    )


def survives_frozen_routes(proxy: "FreezingProxy", scorer: str, front: str) -> bool:
    def client(_: int) -> list[tuple[float, int, str]]:
        # Long enough for the engine to time out, to be skipped, and to be tried again.
        end = time.monotonic() + 17
        calls = []
        while time.monotonic() < end:
            calls.append(timed(front, CHAT, chat(1_000)))
            time.sleep(random.uniform(0.5, 1))
        return calls

    ask(scorer, "/v1/score", {"chat": chat(10)})
    proxy.is_thawed.clear()
    with ThreadPoolExecutor(5) as threads:
        score = threads.submit(timed, scorer, "/v1/score", {"chat": chat(1_000)})
        calls = [one for of_client in threads.map(client, range(4)) for one in of_client]
    proxy.is_thawed.set()
    wait_for("tokens after the thaw", lambda: call(scorer, "/v1/score", {"chat": chat(10)})[0] == 200)

    failed = sum(status != 200 for _, status, _ in calls)
    longest_ms = max(ms for ms, _, _ in calls)
    score_ms, score_status, _ = score.result()
    print(
        f"  frozen routes, {len(proxy.held)} calls held: "
        f"{failed} of {len(calls)} requests failed, the longest took {longest_ms:.0f} ms; "
        f"Score answered {score_status} after {score_ms:.0f} ms",
        flush=True,
    )

    expectations = {
        "more than 4 calls at the frozen routes": len(proxy.held) > 4,
        "no failed request": failed == 0,
        f"each request within {PICKER_TIMEOUT_MS} ms, which needs idle cores": longest_ms < PICKER_TIMEOUT_MS,
        # Score over HTTP has no fallback to text, so it must say that it has no tokens.
        f"status 409 from Score within {SCORER_DEADLINE_MS} ms": score_status == 409 and score_ms < SCORER_DEADLINE_MS,
    }
    unmet = [expected for expected, holds in expectations.items() if not holds]
    for expected in unmet:
        print(f"FAILED frozen routes: expected {expected}")
    return not unmet


@contextmanager
def running(server: Server) -> Iterator[None]:
    server.start()
    try:
        server.wait_until_ready()
        yield
    finally:
        server.stop()


@contextmanager
def render_server(release: Release, model: Path) -> Iterator[str]:
    address = free_address()
    host, _, port = address.partition(":")
    flags = [f"--model={model}", f"--served-model-name={MODEL}", f"--host={host}", f"--port={port}"]
    parser = DEEPSEEK[model.name]["model_type"] if model.name in DEEPSEEK else "mistral"
    flags += [f"--max-model-len={CONTEXT}", "--enable-auto-tool-choice", f"--tool-call-parser={parser}"]

    command = release.command("vllm_server", *flags)
    with running(Server(f"vllm-{model.name}", model.parent, address, "/health", command, release.environment())):
        yield address


@contextmanager
def gateway(kvatlas: Path, folder: Path, engine: str) -> Iterator[tuple[str, str]]:
    """Is given nothing but its ports and the engine. Yields the scorer's address and the clients'."""
    http, listen = free_address(), free_address()
    ports = [f"--listen={listen}", f"--http={http}", "--grpc=127.0.0.1:0", "--bind=tcp://127.0.0.1:0"]
    command = [str(kvatlas), "gateway", f"--endpoint={engine}", *ports]
    with running(Server("gateway", folder, http, "/readyz", command, {})):
        yield http, listen


class FreezingProxy(ThreadingHTTPServer):
    """Answers chats, which the render server cannot, and can hold back the requests for tokens."""

    request_queue_size = 128

    def __init__(self, engine: str, has_render_routes: bool) -> None:
        super().__init__(("127.0.0.1", 0), ProxiedRequest)
        self.address = f"127.0.0.1:{self.server_port}"
        self.engine = engine
        self.has_render_routes = has_render_routes
        self.is_thawed = threading.Event()
        self.is_thawed.set()
        self.held: list[str] = []


class ProxiedRequest(BaseHTTPRequestHandler):
    server: FreezingProxy

    def do_GET(self) -> None:
        self.answer(*call(self.server.engine, self.path))

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == CHAT:
            self.answer(200, json.dumps({"choices": [{"message": {"role": "assistant", "content": "Yes."}}]}))
        elif self.path.endswith("/render") and not self.server.has_render_routes:
            self.answer(403, "{}")
        else:
            if not self.server.is_thawed.is_set():
                self.server.held.append(self.path)
            self.server.is_thawed.wait()
            self.answer(*call(self.server.engine, self.path, body))

    def answer(self, status: int, text: str) -> None:
        body = text.encode()
        with suppress(ConnectionError):
            self.send_response_only(status)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)


@contextmanager
def proxy_of(engine: str, *, has_render_routes: bool) -> Iterator[FreezingProxy]:
    with FreezingProxy(engine, has_render_routes) as proxy:
        threading.Thread(target=proxy.serve_forever).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
