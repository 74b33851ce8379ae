"""Stands for the Kubernetes Service at which engines that connect reach an ingestor."""

import random
import socket
from collections.abc import Callable
from contextlib import suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

Address = tuple[str, int]


class EventsService(ThreadingTCPServer):
    """Passes each connection to one of the ready ingestors, for as long as both ends keep it."""

    daemon_threads = True

    def __init__(self, ready_ingestors: Callable[[], list[Address]]) -> None:
        super().__init__(("127.0.0.1", 0), Connection)
        self.ready_ingestors = ready_ingestors
        self.url = f"tcp://127.0.0.1:{self.server_address[1]}"
        Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


class Connection(BaseRequestHandler):
    server: EventsService

    def handle(self) -> None:
        ingestors = self.server.ready_ingestors()
        if not ingestors:
            return

        with suppress(OSError), socket.create_connection(random.choice(ingestors)) as ingestor:
            Thread(target=copy, args=[ingestor, self.request], daemon=True).start()
            copy(self.request, ingestor)


def copy(source: socket.socket, destination: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            destination.sendall(data)
    with suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)
