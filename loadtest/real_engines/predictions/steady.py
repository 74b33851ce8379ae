"""Questions that go on in the background while a scenario changes the engines."""

import itertools
import random
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

from loadtest.harness.processes import Failure
from loadtest.real_engines.predictions.apart import APIS, Question, question
from loadtest.real_engines.predictions.scenarios import Run

OPEN_QUESTIONS_MAX = 8

Sent = list[tuple[Question, Future[str]]]


@contextmanager
def steady_questions(run: Run, seconds_between: float, salted: bool = False) -> Iterator[Sent]:
    """Sends completions, half of them streamed. A question that waits does not hold up the next.

    All begin with the same few tokens. SGLang caches even those, unless each question is `salted`.
    """
    sent: Sent = []
    has_ended = threading.Event()

    def send(clients: ThreadPoolExecutor) -> None:
        for streamed in itertools.cycle((False, True)):
            if sum(not text.done() for _, text in sent) < OPEN_QUESTIONS_MAX:
                asked = question(run.engines[0], APIS[0], streamed, words=20)
                if salted:
                    asked.body["cache_salt"] = str(random.random())
                sent.append((asked, clients.submit(asked.text)))
            if has_ended.wait(seconds_between):
                return

    with ThreadPoolExecutor(OPEN_QUESTIONS_MAX + 1) as clients:
        sender = clients.submit(send, clients)
        try:
            yield sent
        finally:
            has_ended.set()
            sender.result()


def expect_answers(run: Run, when: str, sent: Sent) -> None:
    """No request has failed, and every answer is right."""
    failed = 0
    for asked, answer in sent:
        try:
            text = answer.result()
            if asked.secret not in text:
                # The model is small. With a new salt an engine computes what the model itself answers.
                asked.body["cache_salt"] = str(random.random())
                anew = asked.text()
                run.expect(text == anew, f"{when}: {text!r} in place of {asked.secret}; computed anew {anew!r}")
        except Failure as failure:
            failed += 1
            run.violations.append(f"{when}: {failure}")
    run.notes.append(f"{when}: {failed} of {len(sent)} requests failed")
