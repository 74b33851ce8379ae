"""A rolling update of vLLM with disaggregated prefill. Old and updated engines cannot transfer to each other."""

import time
from dataclasses import replace

from loadtest.harness.engines import UPDATE_FLAG
from loadtest.harness.processes import Server, wait_for
from loadtest.real_engines.predictions.apart import start, tokens_from, total
from loadtest.real_engines.predictions.scenarios import Run, Scenario
from loadtest.real_engines.predictions.steady import expect_answers, steady_questions

SECONDS_BETWEEN_QUESTIONS = 3
SECONDS_TO_NOTICE = 60
# A router may have to probe a pair that it has avoided.
SECONDS_TO_RECOVER = 90


def update(run: Run, engine: Server) -> None:
    began = time.monotonic()
    run.front_end.pool("drain", engine.address, "--wait")
    run.notes.append(f"{engine.name} was drained after {time.monotonic() - began:.1f} s")

    engine.stop()
    updated = replace(engine, command=[*engine.command, UPDATE_FLAG])
    updated.start()
    updated.wait_until_ready()

    run.front_end.pool("add", engine.address)
    run.wait_until_up(engine)


def wait_for_transfer(decode: Server) -> None:
    before = tokens_from(decode, "external_kv_transfer")
    wait_for(
        f"a transfer to {decode.name}",
        lambda: tokens_from(decode, "external_kv_transfer") > before,
        SECONDS_TO_RECOVER,
        pause=1,
    )


def refused_transfers(decode: Server) -> float:
    return total(decode, "nixl_num_failed_transfers_total")


def rolling_update(run: Run) -> None:
    """One decode engine has been updated already. The prefill engine follows, and then the other decode engine."""
    prefill, last, first = run.engines
    start(run)
    try:
        with steady_questions(run, SECONDS_BETWEEN_QUESTIONS) as sent:
            wait_for_transfer(last)
            wait_for("a refused transfer", lambda: refused_transfers(first) > 0, SECONDS_TO_RECOVER, pause=1)
            run.expect_finding("with one updated engine", "transfer", seconds=SECONDS_TO_NOTICE)

            update(run, prefill)
            wait_for_transfer(first)

            refused = refused_transfers(first)
            update(run, last)
            wait_for_transfer(last)
            run.notes.append(f"{first.name} was sent {refused:.0f} transfers that it refused")
            run.expect(refused_transfers(first) == refused, "a transfer between updated engines failed")

        expect_answers(run, "during the update", sent)
        run.expect_findings_to_end("after the update")
    finally:
        # A later scenario would take the updated engines for old ones.
        for engine in run.engines:
            engine.stop()


SCENARIOS = {"vllm-apart-update": Scenario(("vllm-prefill", "vllm-decode", "vllm-decode-updated"), rolling_update)}
