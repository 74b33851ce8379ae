"""A DNS server on loopback, which stands for Kubernetes' headless Services."""

import socket
import struct
import threading
from socketserver import BaseRequestHandler, UDPServer

HEADER_BYTES = 12
TYPE_A = 1
CLASS_IN = 1
TTL_SECONDS = 5
ANSWER_FLAGS = 0x8580
# In an answer, this points to the name in the question.
SAME_NAME = 0xC000 | HEADER_BYTES


class NameServer(UDPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.addresses: dict[str, list[str]] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def target(self, name: str, port: int) -> str:
        """A gRPC target that is resolved here."""
        return f"dns://127.0.0.1:{self.server_address[1]}/{name}:{port}"


class Handler(BaseRequestHandler):
    server: NameServer

    def handle(self) -> None:
        query, connection = self.request

        labels = []
        position = HEADER_BYTES
        while length := query[position]:
            labels.append(query[position + 1 : position + 1 + length].decode().lower())
            position += 1 + length
        (record_type,) = struct.unpack_from("!H", query, position + 1)
        question = query[HEADER_BYTES : position + 5]

        addresses = self.server.addresses.get(".".join(labels), []) if record_type == TYPE_A else []
        answer = query[:2] + struct.pack("!5H", ANSWER_FLAGS, 1, len(addresses), 0, 0) + question
        for address in addresses:
            answer += struct.pack("!3HIH", SAME_NAME, TYPE_A, CLASS_IN, TTL_SECONDS, 4) + socket.inet_aton(address)
        connection.sendto(answer, self.client_address)
