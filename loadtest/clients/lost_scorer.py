"""The guide's programs call two scorers with TLS and a token, while one freezes and then loses its link.

The suite starts this file in a new network namespace.
"""

import json
import secrets
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPSConnection
from pathlib import Path

from name_server import NameServer
from replicated import (
    ENGINE,
    EVENTS_PORT,
    GRPC_PORT,
    HTTP_PORT,
    INFERENCE_PORT,
    MODEL,
    PROMPT,
    SCORERS,
    TOKENIZER,
    Failure,
    Process,
    ask,
    start_engine,
    wait_until,
)

NAME = "qwen-scorer.default.svc"
LOST = SCORERS[0]
SECONDS_TO_LEAVE = 15
# Long enough for a client to give up its first attempt to connect again, which takes 20 s.
SECONDS_WATCHED = 40
WITHOUT_PROXY = dict.fromkeys(["grpc_proxy", "http_proxy", "https_proxy", "HTTPS_PROXY"], "")


def start_scorers(kvatlas: str, folder: Path, cleanup: ExitStack) -> dict[str, Process]:
    """Each has its own store, because only the clients are tested."""
    names = ",".join([f"DNS:{NAME}", *(f"IP:{host}" for host in SCORERS)])
    certificate = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kvatlas -keyout tls.key -out ca.crt -addext"
    subprocess.run([*certificate.split(), f"subjectAltName={names}"], cwd=folder, check=True, capture_output=True)

    token = secrets.token_hex(20)
    (folder / "token").write_text(token)
    (folder / "clients").write_text(f"ask token scheduler {token}\n")
    settings = {
        "access": {"certificate": "ca.crt", "key": "tls.key", "clients": "clients"},
        "ingest": {"connect": [{"address": f"tcp://{ENGINE}:{EVENTS_PORT}"}]},
    }
    (folder / "secure.yaml").write_text(json.dumps(settings))

    scorers = {}
    for host in SCORERS:
        command = [kvatlas, "standalone", "--config=secure.yaml", f"--model={MODEL}={TOKENIZER}"]
        command += [f"--grpc={host}:{GRPC_PORT}", f"--http={host}:{HTTP_PORT}", f"--bind=tcp://{host}:{EVENTS_PORT}"]
        scorers[host] = Process(command, folder / f"standalone-{host}.log", cleanup)

    wait_until("the engine's events", lambda: all(lists_engine(host, folder) for host in SCORERS))

    # The guide's programs list only the engines that hold their chat.
    chat = {"model": MODEL, "messages": [{"role": "user", "content": PROMPT}], "max_tokens": 1}
    ask(f"{ENGINE}:{INFERENCE_PORT}/v1/chat/completions", chat)
    return scorers


def lists_engine(host: str, folder: Path) -> bool:
    request = {"model": MODEL, "prompt": f"{time.monotonic()} {PROMPT}", "max_tokens": 1}
    ask(f"{ENGINE}:{INFERENCE_PORT}/v1/completions", request)

    query = json.dumps({"model": MODEL, "text": PROMPT, "include_unmatched": True})
    context = ssl.create_default_context(cafile=folder / "ca.crt")
    with closing(HTTPSConnection(host, HTTP_PORT, timeout=30, context=context)) as connection:
        connection.request("POST", "/v1/score", query, {"authorization": f"Bearer {(folder / 'token').read_text()}"})
        return bool(json.load(connection.getresponse()).get("endpoints"))


def start_programs(fault: str, names: NameServer, folder: Path, cleanup: ExitStack) -> list[Process]:
    programs = {"python": [sys.executable, "-u", "score.py"]}
    if (folder / "score").exists():
        programs["go"] = [str(folder / "score")]
    targets = {
        "dns": names.target(NAME, GRPC_PORT),
        "addresses": "ipv4:" + ",".join(f"{host}:{GRPC_PORT}" for host in SCORERS),
    }

    return [
        Process([*command, target], folder / f"{fault}-{language}-{form}.log", cleanup, **WITHOUT_PROXY)
        for language, command in programs.items()
        for form, target in targets.items()
    ]


def calls(program: Process) -> list[bool]:
    """Whether each call so far has succeeded."""
    lines = program.log.read_text().splitlines()
    return [line.startswith(ENGINE) for line in lines if line.startswith((ENGINE, "failed"))]


def expect_to_survive(programs: list[Process], lose_scorer: Callable[[], None]) -> None:
    wait_until("calls that succeed", lambda: all(sum(calls(program)[-30:]) == 30 for program in programs))
    before = {program: len(calls(program)) for program in programs}
    failures: dict[Process, list[float]] = {program: [] for program in programs}

    lose_scorer()
    began = time.monotonic()
    while (seconds := time.monotonic() - began) < SECONDS_WATCHED:
        for program, times in failures.items():
            failed = calls(program)[before[program] :].count(False)
            times.extend([seconds] * (failed - len(times)))
        time.sleep(0.1)

    for program, times in failures.items():
        name = program.log.stem
        count = len(calls(program)) - before[program]
        if not times:
            raise Failure(f"{name} has not called the lost scorer")

        print(f"{name}: {len(times)} of {count} calls failed, the last after {times[-1]:.1f} s", flush=True)
        if times[-1] > SECONDS_TO_LEAVE or count < 5 * SECONDS_WATCHED:
            raise Failure(f"{name} has not gone on with the other scorer within {SECONDS_TO_LEAVE} s")


def cut_link() -> None:
    """Drops packets as they arrive, so that no sender gets an error."""
    chain = f"type filter hook input priority 0; ip daddr {LOST} drop; ip saddr {LOST} drop;"
    subprocess.run(["nft", f"table ip cut {{ chain input {{ {chain} }}; }}"], check=True)


def run(kvatlas: str, simulator: Path, folder: Path, cleanup: ExitStack) -> None:
    if subprocess.check_output(["ip", "link", "show", "up"]):
        raise Failure("this network is in use; run python loadtest/clients, which makes a new one")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    start_engine(simulator, folder, cleanup)
    lost = start_scorers(kvatlas, folder, cleanup)[LOST].running
    names = NameServer()
    names.addresses[NAME] = SCORERS

    with ExitStack() as programs:
        expect_to_survive(start_programs("frozen", names, folder, programs), lambda: lost.send_signal(signal.SIGSTOP))

    lost.send_signal(signal.SIGCONT)
    wait_until("the scorer that was frozen", lambda: lists_engine(LOST, folder))
    expect_to_survive(start_programs("cut-off", names, folder, cleanup), cut_link)


def main(kvatlas: str, simulator: str, folder: str) -> None:
    try:
        with ExitStack() as cleanup:
            run(kvatlas, Path(simulator), Path(folder), cleanup)
    except Failure as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main(*sys.argv[1:])
