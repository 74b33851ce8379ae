"""Callers over gRPC. A request is encoded before the timing begins, except by the Go client."""

import json
import subprocess
import time
from base64 import b64decode
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, message_factory

from loadtest.benchmarks.interfaces.timing import Answer, Refusal
from loadtest.benchmarks.interfaces.workload import MODEL, Prompt
from loadtest.harness.install import REPOSITORY
from loadtest.harness.processes import Failure

TIMEOUT_SECONDS = 60
# The released API needs no compiler, and a baseline understands it too.
DESCRIPTORS = descriptor_pb2.FileDescriptorSet.FromString((REPOSITORY / "proto/golden/released.binpb").read_bytes())
MESSAGES = {
    name.removeprefix("kvatlas.v1."): kind for name, kind in message_factory.GetMessages(DESCRIPTORS.file).items()
}


def score(address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    method = open_channel(address, cleanup).unary_unary("/kvatlas.v1.Scorer/Score")

    def call(prompt: Prompt) -> Answer:
        request = encode_request("ScoreRequest", prompt)
        return read_scores(*timed(lambda: method(request, timeout=TIMEOUT_SECONDS)))

    return call


def score_on_stream(address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    requests: SimpleQueue[bytes | None] = SimpleQueue()
    responses = open_channel(address, cleanup).stream_stream("/kvatlas.v1.Scorer/ScoreStream")(iter(requests.get, None))
    cleanup.callback(requests.put, None)

    def exchange(request: bytes) -> bytes:
        requests.put(request)
        return bytes(next(responses))

    def call(prompt: Prompt) -> Answer:
        request = encode_request("ScoreRequest", prompt, request_id=str(time.monotonic_ns()))
        return read_scores(*timed(lambda: exchange(request)))

    return call


def pick(address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    """The report of the request's end counts in the CPU time, and not in the latency."""
    channel = open_channel(address, cleanup)
    method, report = (channel.unary_unary(f"/kvatlas.v1.Picker/{name}") for name in ("Pick", "Report"))

    def call(prompt: Prompt) -> Answer:
        request = encode_request("PickRequest", prompt)
        seconds, encoded = timed(lambda: method(request, timeout=TIMEOUT_SECONDS))
        response = MESSAGES["PickResponse"].FromString(encoded)

        end = MESSAGES["PickReportRequest"](reports=[{"ticket": response.ticket, "event": "EVENT_DONE"}])
        timed(lambda: report(end.SerializeToString(), timeout=TIMEOUT_SECONDS))

        # The response's count of tokens is an estimate.
        matched = response.endpoints[0].reusable_tokens if response.endpoints else 0
        return Answer(seconds, matched_tokens=matched, fallback=None if response.mode == "tracking" else response.mode)

    return call


def go_client(program: Path, address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    command = [str(program), "call", f"ipv4:{address}"]
    process = cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))

    def call(prompt: Prompt) -> Answer:
        assert process.stdin and process.stdout
        request = encode_request("ScoreRequest", prompt)
        process.stdin.write(len(request).to_bytes(4, "little") + request)
        process.stdin.flush()
        if not (line := process.stdout.readline()):
            raise Failure("the Go client has ended")

        result = json.loads(line)
        if result["error"]:
            raise Refusal(result["error"])
        answer = read_scores(result["seconds"], b64decode(result["response"] or ""))
        answer.client_seconds = result["cpu_seconds"]
        return answer

    return call


def open_channel(address: str, cleanup: ExitStack) -> Any:
    return cleanup.enter_context(grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]))


def encode_request(kind: str, prompt: Prompt, **fields: object) -> bytes:
    given = {"tokens": {"ids": prompt.token_ids}} if prompt.token_ids else {"chat": prompt.encoded}
    return bytes(MESSAGES[kind](model=MODEL, **given, **fields).SerializeToString())


def timed(call: Callable[[], bytes]) -> tuple[float, bytes]:
    began = time.perf_counter()
    try:
        response = call()
    except grpc.RpcError as error:
        raise Refusal(f"{error.code().name} {error.details()}") from error
    return time.perf_counter() - began, response


def read_scores(seconds: float, encoded: bytes) -> Answer:
    response = MESSAGES["ScoreResponse"].FromString(encoded)
    if response.HasField("error"):
        raise Refusal(response.error.message)
    return Answer(seconds, response.prompt_tokens, max((row.matched_tokens for row in response.endpoints), default=0))
