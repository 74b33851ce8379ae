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


if __name__ == "__main__":
    main()
