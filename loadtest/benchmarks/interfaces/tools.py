"""Installs Dynamo's indexer and the models' files beside vLLM, and builds the Go programs."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from loadtest.harness.install import REPOSITORY
from loadtest.real_engines.releases.release import TRL, Release

VLLM_VERSION = "0.36.0"
DYNAMO = "ai-dynamo-runtime==1.8.0"


@dataclass(frozen=True)
class Tools:
    vllm: Release
    given_llm_d: Path | None

    @property
    def folder(self) -> Path:
        return Path(self.vllm.installation.root, "speed")

    @property
    def dynamo(self) -> Path:
        """For `PYTHONPATH`."""
        return self.folder / "dynamo"

    @property
    def models(self) -> Path:
        return self.folder / "models"

    @property
    def go_program(self) -> Path:
        return self.folder / "speed"

    @property
    def llm_d(self) -> Path:
        return self.given_llm_d or self.folder / "epp"

    def install(self, needs_llm_d: bool) -> None:
        installation = self.vllm.installation
        self.folder.mkdir(exist_ok=True)
        installation.install_apart(self.dynamo, [DYNAMO])

        script = Path(__file__).with_name("models.py")
        command: list[str | Path] = [
            installation.python,
            "-m",
            f"{__package__}.models",
            self.models,
            self.vllm.packages,
        ]
        environment = os.environ | self.vllm.environment()
        installation.step(
            "speed/models", [TRL, script.read_text()], lambda: subprocess.check_call(command, env=environment)
        )

        build_go("proto/go", "./internal/speed", self.go_program)
        if needs_llm_d and not self.given_llm_d:
            build_go("router/llm-d", "./cmd/epp", self.llm_d)


def build_go(module: str, package: str, program: Path) -> None:
    subprocess.check_call(["go", "build", "-buildvcs=false", "-o", program, package], cwd=REPOSITORY / module)
