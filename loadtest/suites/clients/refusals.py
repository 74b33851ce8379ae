"""The service configuration in grpcio and grpc-js, before two mock scorers of which one or both refuse."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import grpc

from loadtest.suites.clients.replicated import Failure

CALLS = 2500


class MockScorer:
    def __init__(self, cleanup: ExitStack) -> None:
        self.refuses = False
        self.attempts = 0

        methods = {"Score": grpc.unary_unary_rpc_method_handler(self.score)}
        service = grpc.method_handlers_generic_handler("kvatlas.v1.Scorer", methods)
        server = grpc.server(ThreadPoolExecutor(1), [service])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        cleanup.callback(server.stop, 0)

    def score(self, _request: bytes, context: grpc.ServicerContext) -> bytes:
        self.attempts += 1
        if self.refuses:
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "overloaded")
        return b""


def main() -> None:
    python = [sys.executable, "-m", f"{__package__}.refused"]
    node = ["node", str(Path(__file__).with_name("refused.mjs"))]
    for name, command in [("python", python), ("node", node)]:
        with ExitStack() as cleanup:
            check_client(name, command, cleanup)


def check_client(name: str, command: list[str], cleanup: ExitStack) -> None:
    first, second = MockScorer(cleanup), MockScorer(cleanup)
    command = [*command, f"ipv4:{first.address},{second.address}"]
    client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    cleanup.callback(client.wait)
    cleanup.callback(client.kill)

    def failures(phase: str, calls: int) -> int:
        assert client.stdout
        first.attempts = second.attempts = 0
        print(calls, file=client.stdin, flush=True)
        failed = int(client.stdout.readline())

        attempts = f"{first.attempts} and {second.attempts} attempts"
        print(f"{name}, {phase}: {failed} of {calls} calls failed, with {attempts}", flush=True)
        return failed

    failures("none refuses", 200)

    first.refuses = True
    if failures("one refuses", CALLS) or first.attempts < 1000:
        raise Failure(f"{name} has not failed over from 1,000 refusals")

    second.refuses = True
    failures("both refuse", CALLS)
    if first.attempts + second.attempts > CALLS + 500:
        raise Failure(f"the retries of {name} multiply the load")

    second.refuses = False
    failures("one has recovered", 10_200)
    if failures("one still refuses", 200):
        raise Failure(f"{name} has not earned its retries back")


if __name__ == "__main__":
    main()
