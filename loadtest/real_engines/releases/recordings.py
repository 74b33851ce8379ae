"""Recordings are files of JSON lines, compressed if the name ends in `.gz`."""

import gzip
import json
import multiprocessing
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

TESTDATA = Path(__file__).resolve().parents[3] / "testdata"
TEST_MODEL = TESTDATA / "vllm/model"


@dataclass(frozen=True)
class Outcome:
    """Of one check."""

    summary: str
    differences: list[str]


def read_lines(file: Path) -> list[Json]:
    data = file.read_bytes()
    if file.suffix == ".gz":
        data = gzip.decompress(data)
    return [json.loads(line) for line in data.splitlines()]


def write_lines(file: Path, lines: Iterable[Json]) -> None:
    """The file appears whole or not at all."""
    data = "".join(json.dumps(line, ensure_ascii=False) + "\n" for line in lines).encode()
    if file.suffix == ".gz":
        data = gzip.compress(data, compresslevel=4, mtime=0)

    file.parent.mkdir(parents=True, exist_ok=True)
    unfinished = file.with_suffix(".unfinished")
    unfinished.write_bytes(data)
    unfinished.rename(file)


def record_in_fork(name: str, record: Callable[[], None]) -> None:
    """Engines keep global state, so each model needs a process. A fork saves importing the engine again."""
    print(f"recording {name}", flush=True)
    process = multiprocessing.get_context("fork").Process(target=record, name=name)
    process.start()
    process.join()
