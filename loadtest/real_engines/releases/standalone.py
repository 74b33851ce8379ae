"""A `kvatlas standalone` on free loopback ports."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from loadtest.harness.processes import Server


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def standalone(kvatlas: Path, folder: Path, *flags: str, events: str = "127.0.0.1:0") -> Iterator[Server]:
    """`events` is the address that engines publish to. The log is in `folder`, and stays there after an exception."""
    http = free_address()
    command = [str(kvatlas), "standalone", f"--http={http}", "--grpc=127.0.0.1:0", f"--bind=tcp://{events}", *flags]
    server = Server(f"kvatlas-{http.partition(':')[2]}", folder, http, "/readyz", command, {})
    server.start()
    try:
        server.wait_until_ready()
        yield server
    finally:
        server.stop()
    server.log.unlink()
