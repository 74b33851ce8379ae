"""Calls Score and Pick with grpcio until it is killed, and prints a line for each call. client.mjs is its twin."""

import queue
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import grpc

PROTO = Path(__file__).resolve().parents[3] / "proto"
OPTIONS = [("grpc.service_config", (PROTO / "service-config.json").read_text()), ("grpc.enable_http_proxy", 0)]
DEADLINE_SECONDS = 5
PAUSE_SECONDS = 0.05


def report(kind: str, outcome: object) -> None:
    sys.stdout.write(f"call {kind}: {outcome}\n")
    sys.stdout.flush()


def repeat(kind: str, call: Callable[[], object]) -> None:
    while True:
        try:
            report(kind, call())
        except grpc.RpcError as error:
            report(kind, f"{error.code().name} {error.details()}")
        time.sleep(PAUSE_SECONDS)


def main(scorers: str, pickers: str, model: str, text: str) -> None:
    sys.path.append(str(PROTO / "kvatlas/v1"))
    scorer_messages, scorer_services = grpc.protos_and_services("scorer.proto")
    pick_messages, pick_services = grpc.protos_and_services("pick.proto")

    scorer = scorer_services.ScorerStub(grpc.insecure_channel(scorers, OPTIONS, grpc.Compression.Gzip))
    picker = pick_services.PickerStub(grpc.insecure_channel(pickers, OPTIONS))
    query = scorer_messages.ScoreRequest(request_id="python", model=model, text=text)

    def score() -> int:
        return sum(row.reusable_tokens for row in scorer.Score(query, timeout=DEADLINE_SECONDS).endpoints)

    def pick() -> str:
        picked = picker.Pick(pick_messages.PickRequest(model=model, text="Hi"), timeout=DEADLINE_SECONDS)
        end = pick_messages.PickReport(ticket=picked.ticket, event="EVENT_CANCELLED")
        picker.Report(pick_messages.PickReportRequest(reports=[end]), timeout=DEADLINE_SECONDS)
        return "ok"

    for kind, call in [("Score", score), ("Pick", pick)]:
        threading.Thread(target=repeat, args=[kind, call]).start()

    queries: queue.Queue[object] = queue.Queue()
    queries.put(query)
    try:
        for answer in scorer.ScoreStream(iter(queries.get, None)):
            report("ScoreStream", sum(row.reusable_tokens for row in answer.endpoints))
            time.sleep(10 * PAUSE_SECONDS)
            queries.put(query)
    finally:
        report("ScoreStream", "ended")
        threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
