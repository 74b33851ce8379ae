"""The client against a running `standalone`, and against servers that misbehave.

`KVATLAS_FLEET` names a JSON file about the standalone: its `url`, a `model`, the `endpoint` that
holds a prompt, the prompt as `tokens` and as `chat`, and how many tokens are `reusable`.
`services/kvatlas/tests/process/clients.rs` starts one and writes the file.
"""

import array
import asyncio
import contextlib
import json
import os
import pathlib
import pickle
import socket
import subprocess
import sys
import threading
import types
import unittest

import kvatlas

EXAMPLES = pathlib.Path(__file__).parent.parent / "examples"


class Fleet(unittest.TestCase):
    """What a scorer answers."""

    @classmethod
    def setUpClass(cls):
        cls.fleet = json.loads(pathlib.Path(os.environ["KVATLAS_FLEET"]).read_text())
        cls.model = cls.fleet["model"]

    def held(self, scores):
        return [(each.address, each.reusable_tokens) for each in scores.endpoints]

    def wanted(self):
        return [(self.fleet["endpoint"], self.fleet["reusable"])]

    def test_tokens_and_bodies_find_the_endpoint(self):
        with kvatlas.Client(self.fleet["url"]) as client:
            tokens = array.array("I", self.fleet["tokens"])
            scores = client.score(self.model, tokens=tokens, lora=None)
            self.assertEqual(self.held(scores), self.wanted())
            self.assertEqual(scores.prompt_tokens, len(tokens))
            self.assertEqual(scores.endpoints[0].by_medium["gpu"], self.fleet["reusable"])
            scores = client.score(self.model, chat=self.fleet["chat"])
            self.assertEqual(self.held(scores), self.wanted())

    def test_what_the_types_allow_is_sent(self):
        with kvatlas.Client(self.fleet["url"] + "/v1/") as client:
            scores = client.score(self.model, tokens=range(1, 4), include_token_ids=True)
            self.assertEqual(scores.token_ids, [1, 2, 3])
            chat = self.fleet["chat"]
            scores = client.score(self.model, chat=types.MappingProxyType(chat))
            self.assertEqual(self.held(scores), self.wanted())
            scores = client.score(self.model, messages=tuple(chat["messages"]))
            self.assertEqual(self.held(scores), self.wanted())
            with contextlib.suppress(kvatlas.Error):
                client.score(self.model, text="half an emoji: \ud83d")

    def test_prompt_shorter_than_a_block_gets_an_empty_answer(self):
        prompts = [{"tokens": ()}, {"tokens": [1]}, {"text": ""}, {"keys": {"values": [], "form": "local"}}]
        with kvatlas.Client(self.fleet["url"]) as client:
            for prompt in prompts:
                self.assertEqual(client.score(self.model, **prompt).endpoints, [], prompt)

    def test_calls_at_once_are_all_answered(self):
        async def ask():
            async with kvatlas.AsyncClient(self.fleet["url"], connections=4) as client:
                tokens = self.fleet["tokens"]
                calls = [client.score(self.model, tokens=tokens, timeout=60) for _ in range(50)]
                return await asyncio.gather(*calls)

        for scores in asyncio.run(ask()):
            self.assertEqual(self.held(scores), self.wanted())

    def test_refusals_name_the_code_and_the_field(self):
        with kvatlas.Client(self.fleet["url"]) as client:
            with self.assertRaises(kvatlas.Error) as unknown:
                client.score("no such model", tokens=[1])
            self.assertEqual(unknown.exception.code, "not_found")
            self.assertIn(self.model, str(unknown.exception))
            with self.assertRaises(kvatlas.Error) as several:
                client.score(self.model, tokens=[1], text="a")
            self.assertEqual(several.exception.field, "input")
            self.assertFalse(several.exception.retryable)
            with self.assertRaises(kvatlas.Error) as large:
                client.score(self.model, text="a" * 30_000_000)
            self.assertEqual(large.exception.code, "too_large")

    def test_forked_processes_get_their_own_answers(self):
        with kvatlas.Client(self.fleet["url"], timeout=30) as client:

            def is_right(length):
                return client.score(self.model, tokens=[1] * length).prompt_tokens == length

            self.assertTrue(is_right(1))
            children = []
            for length in range(2, 6):
                if (child := os.fork()) == 0:
                    with contextlib.suppress(Exception):
                        os._exit(not all(is_right(length) for _ in range(20)))
                    os._exit(1)
                children.append(child)
            self.assertEqual([os.waitpid(child, 0)[1] for child in children], [0] * 4)

    def example(self, name, *arguments, prompts):
        command = [sys.executable, EXAMPLES / name, self.fleet["url"], self.model, *arguments]
        ended = subprocess.run(command, input=prompts, capture_output=True, text=True, check=False)
        self.assertEqual((ended.returncode, ended.stderr), (0, ""))
        return ended.stdout.splitlines()

    def test_the_scheduler_spreads_what_nobody_holds(self):
        engines = [self.fleet["endpoint"], "10.9.8.8:8000"]
        lines = self.example("scheduler.py", *engines, prompts="one two three\nfour five six\n")
        self.assertCountEqual(lines, engines)

    def test_the_scheduler_finds_the_holder(self):
        sys.path.insert(0, str(EXAMPLES))
        from scheduler import Scheduler

        engines = [self.fleet["endpoint"], *(f"10.9.8.{number}:8000" for number in range(7))]
        for _ in range(5):
            scheduler = Scheduler(self.fleet["url"], engines, timeout=60)
            self.assertEqual(scheduler.pick(model=self.model, chat=self.fleet["chat"]).engine, self.fleet["endpoint"])

    def test_the_batch_puts_common_beginnings_together(self):
        lines = self.example("batch.py", prompts="a cat\n\nthe dog\na cat sleeps\n")
        self.assertEqual(lines, ["-\ta cat", "-\ta cat sleeps", "-\tthe dog"])


ANSWER = b'{"model":"m","endpoints":[],"revision":1,"age_ms":2,"state":"live","new":true}'


def http(status, body):
    return b"HTTP/1.1 %s\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body)


@contextlib.contextmanager
def server(*connections):
    """Its URL. Each connection gives its answers, one for each request, and is closed."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve():
        for answers in connections:
            stream, _ = listener.accept()
            with stream, stream.makefile("rb") as requests:
                for answer in answers:
                    length = 0
                    while (line := requests.readline()) not in (b"\r\n", b""):
                        if line.lower().startswith(b"content-length:"):
                            length = int(line.split(b":")[1])
                    requests.read(length)
                    stream.sendall(answer)
                    if not answer:  # Silent until the client leaves.
                        requests.read()

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    with listener:
        yield "http://%s:%d" % listener.getsockname()
        thread.join(60)


class Misbehaviour(unittest.TestCase):
    """What the client makes of connections and answers."""

    def test_a_connection_is_reused_and_replaced_once_closed(self):
        good = http(b"200 OK", ANSWER)
        with server([good, good], [good]) as url, kvatlas.Client(url) as client:
            for _ in range(3):
                self.assertEqual(client.score("m", tokens=[1]).revision, 1)

    def test_a_replaced_connection_prints_no_ignored_exception(self):
        ignored = []
        self.addCleanup(setattr, sys, "unraisablehook", sys.unraisablehook)
        sys.unraisablehook = lambda report: ignored.append(repr(report.exc_value))

        good = http(b"200 OK", ANSWER)
        with server([good], [good]) as url, kvatlas.Client(url) as client:
            for _ in range(2):
                client.score("m", tokens=[1])

        self.assertEqual(ignored, [])

    def test_a_proxy_may_close_each_connection(self):
        last = http(b"200 OK\r\nconnection: close", ANSWER)
        with server([last], [last]) as url, kvatlas.Client(url, token="from a file\n") as client:
            for _ in range(2):
                self.assertEqual(client.score("m", tokens=[1]).revision, 1)

    def test_a_connection_is_reused_after_chunks_and_long_answers(self):
        chunked = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n"
        answers = [chunked % (len(ANSWER), ANSWER), http(b"200 OK", ANSWER + b" " * 100_000)]
        with server(answers * 2) as url, kvatlas.Client(url) as client:
            for _ in range(4):
                self.assertEqual(client.score("m", tokens=[1]).revision, 1)

    def failure(self, answer, timeout=60.0):
        with server([answer]) as url, kvatlas.Client(url) as client:
            with self.assertRaises(kvatlas.Error) as raised:
                client.score("m", tokens=[1], timeout=timeout)
            self.assertIn(url, str(raised.exception))
            self.assertTrue(raised.exception.retryable)
            return raised.exception

    def test_a_silent_server_ends_with_the_deadline(self):
        self.assertEqual(self.failure(b"", timeout=0.05).code, "deadline_exceeded")

    def test_what_is_no_scorer_is_said(self):
        self.assertIn("404", str(self.failure(http(b"404 Not Found", b'{"detail":"none"}'))))
        self.assertIn("502", str(self.failure(http(b"502 Bad Gateway", b"<html>"))))
        self.assertIn("200", str(self.failure(http(b"200 OK", b"[]"))))
        self.assertIn("200", str(self.failure(http(b"200 OK", ANSWER)[:-9])))
        self.assertIn("8090", str(self.failure(b"\0\0\x12\x04 no HTTP\r\n\r\n")))

    def test_an_address_that_has_failed_is_asked_last(self):
        good = http(b"200 OK", ANSWER)
        stopping = http(b"503 Service Unavailable", b'{"code":"unavailable","error":"stopping"}')
        with server([stopping]) as first, server([good, good]) as second:
            with kvatlas.Client([first, second], timeout=60) as client:
                self.assertEqual(client.score("m", tokens=[1]).revision, 1)
                client._servers[0].call = None
                self.assertEqual(client.score("m", tokens=[1]).revision, 1)

    def test_a_missing_tokenizer_is_an_error_only_if_no_scorer_answers(self):
        lacking = http(b"409 Conflict", b'{"code":"failed_precondition","error":"no tokenizer"}')
        stopping = http(b"503 Service Unavailable", b'{"code":"unavailable","error":"stopping"}')
        with server([lacking, lacking]) as first, server([http(b"200 OK", ANSWER), stopping]) as second:
            with kvatlas.Client([first, second], timeout=60) as client:
                self.assertEqual(client.score("m", tokens=[1]).revision, 1)
                self.assertRaisesRegex(kvatlas.Error, "no tokenizer", client.score, "m", tokens=[1])

    def test_a_silent_address_leaves_time_for_the_next(self):
        with server([b""]) as silent, server([http(b"200 OK", ANSWER)]) as second:
            with kvatlas.Client(f"{silent}, {second}", timeout=4) as client:
                self.assertEqual(client.score("m", tokens=[1]).revision, 1)

    def test_endpoints_are_read_from_all_pages(self):
        one = dict.fromkeys(kvatlas.Endpoint.__dataclass_fields__)
        pages = [{"endpoints": [one], "next_page_token": token} for token in ("a b", "")]
        with server([http(b"200 OK", json.dumps(page).encode()) for page in pages]) as url:
            with kvatlas.Client(url) as client:
                self.assertEqual(len(client.endpoints()), 2)

    def test_every_wrong_argument_is_an_error(self):
        for url in ("http://[", "http://host:port", "http://a b", "http://a..b", [], None):
            self.assertRaises(kvatlas.Error, kvatlas.Client, url)
        self.assertRaises(kvatlas.Error, kvatlas.Client, token=b"bytes")
        self.assertRaises(kvatlas.Error, kvatlas.AsyncClient, connections=0)
        self.assertRaises(kvatlas.Error, kvatlas.Client, token="two\nlines")
        self.assertRaises(kvatlas.Error, kvatlas.Client, "https://127.0.0.1", ca="/no/such/file")
        loop = {}
        loop["loop"] = loop
        with server() as url, kvatlas.Client(url) as client:
            for tokens in ([-1], [1 << 32], [1.5], "text", b"1234", iter([1])):
                with self.assertRaises(kvatlas.Error) as raised:
                    client.pick("m", tokens=tokens)
                self.assertEqual(raised.exception.field, "tokens")
            for request in ({"chat": loop}, {"text": object()}, {"text": "a", "ttl": "long"}):
                self.assertRaises(kvatlas.Error, client.pick, "m", **request)
            self.assertRaises(kvatlas.Error, client.pick, "m", text="a", timeout="long")
            self.assertRaises(kvatlas.Error, client.pick_batch, "m", ["text"])
            self.assertRaisesRegex(kvatlas.Error, "samples", client.pick_batch, "m", [{"samples": 8}])

    def test_an_unknown_client_is_told_so(self):
        with server([http(b"401 Unauthorized", b"unknown client: send a token")]) as url:
            with self.assertRaises(kvatlas.Error) as raised:
                kvatlas.Client(url, token="t").score("m", tokens=[1])
        self.assertEqual(raised.exception.code, "unauthenticated")
        self.assertFalse(raised.exception.retryable)

    def test_an_error_passes_between_processes(self):
        error = pickle.loads(pickle.dumps(kvatlas.Error("not_found", "none", "model")))
        self.assertEqual((error.code, str(error)), ("not_found", "none (field model)"))

    def test_nobody_listening_is_said(self):
        with socket.socket() as silent:
            silent.bind(("127.0.0.1", 0))  # Held, so that nobody else can listen there.
            with self.assertRaises(kvatlas.Error) as raised:
                kvatlas.Client("127.0.0.1:%d" % silent.getsockname()[1]).score("m", tokens=[1])
        self.assertEqual(raised.exception.code, "unavailable")

    def test_other_addresses_and_values_are_refused(self):
        with self.assertRaises(ValueError):
            kvatlas.Client("grpc://127.0.0.1:50051")
        with socket.socket() as silent:
            silent.bind(("127.0.0.1", 0))
            with self.assertRaises(TypeError):
                kvatlas.Client("127.0.0.1:%d" % silent.getsockname()[1]).score("m", tokens={1, 2})


if __name__ == "__main__":
    unittest.main()
