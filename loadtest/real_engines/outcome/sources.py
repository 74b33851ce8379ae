"""The files that results depend on. Each is read once, so an edit does not disturb a running command."""

import hashlib
import re
import shlex
import shutil
import textwrap
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from loadtest.harness.install import ENVOY, REPOSITORY

CLIENT = REPOSITORY / "proto/python"
EXAMPLE = CLIENT / "examples/scheduler.py"
GO_MODULE = REPOSITORY / "proto/go"
ENVOY_GUIDE = REPOSITORY / "docs/guides/deploy/envoy.md"

# A change to one of these files makes all kept results obsolete.
MEASURING_CODE = """outcome/api_server outcome/callers outcome/clients outcome/clock outcome/cores outcome/cpu_time
    outcome/gateways outcome/measure outcome/outages outcome/pictures outcome/prompts outcome/ranks releases/layouts
    releases/vllm_engine releases/vllm_worker""".split()
LLM_D_CODE = "outcome/llm_d_config outcome/llm_d_routers outcome/llm_d_run outcome/proxies outcome/renderer".split()


@dataclass(frozen=True)
class Schedulers:
    example: Path
    # The program, which exists only if a cell has that caller.
    go_example: Path
    # That of `--scheduler`, with its placeholders. It may be empty.
    command: str
    # The program of `--llm-d`.
    llm_d: Path | None


def measuring_code() -> list[str]:
    return [code_digest(name) for name in MEASURING_CODE]


@cache
def caller_digest(caller: str, schedulers: Schedulers) -> str:
    """Of all that only this caller's runs depend on."""
    client = [file_digest(file) for file in sorted(CLIENT.glob("kvatlas/_*.py"))]
    match caller:
        case "example":
            parts = [code_digest("outcome/example"), file_digest(schedulers.example), *client]
        case "go-example":
            parts = [code_digest("outcome/proxies"), file_digest(schedulers.go_example)]
        case "pick":
            parts = [code_digest("outcome/picks"), *client]
        case "envoy":
            parts = [code_digest("outcome/proxies"), ENVOY, envoy_configuration()]
        case _ if schedulers.llm_d:
            parts = [*map(code_digest, LLM_D_CODE), file_digest(schedulers.llm_d), ENVOY, envoy_configuration()]
        case _:
            files = named_files(schedulers.command)
            parts = [code_digest("outcome/proxies"), schedulers.command, *map(file_digest, files)]
    return digest("\n".join(parts).encode())


def named_files(command: str) -> list[Path]:
    program, *arguments = shlex.split(command)
    paths = map(Path, [shutil.which(program) or program, *arguments])
    return [path for path in paths if path.is_file()]


def envoy_configuration() -> str:
    """The one that the guide tells users to save."""
    blocks = re.findall(r"```yaml\n(.*?)```", file_bytes(ENVOY_GUIDE).decode(), re.DOTALL)
    [configuration] = [block for block in blocks if "static_resources:" in block]
    return textwrap.dedent(configuration)


@cache
def file_bytes(file: Path) -> bytes:
    return file.read_bytes()


def code_digest(name: str) -> str:
    return file_digest(REPOSITORY / f"loadtest/real_engines/{name}.py")


@cache
def file_digest(file: Path) -> str:
    # A program is too large to keep in memory.
    return digest(file_bytes(file) if file.suffix == ".py" else file.read_bytes())


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:8]
