"""Installs one release of an engine beside the prediction suite's environment, whose libraries it shares."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from loadtest.harness.install import REPOSITORY, SGLANG_LIBRARIES, Installation, install_sglang_stubs

# What vLLM imports beyond the requirements of the prediction suite's older release.
VLLM_LIBRARIES = ["meteorjson", "orjson", "compressed-tensors==0.20.1"]
# Has copies of many models' chat templates.
TRL = "trl==1.20.0"


@dataclass(frozen=True)
class Release:
    engine: str
    version: str
    installation: Installation

    @property
    def folder(self) -> Path:
        return Path(self.installation.root, "record", f"{self.engine}-{self.version}")

    @property
    def packages(self) -> Path:
        return self.folder / "packages"

    @staticmethod
    def installed(engine: str, version: str, installation: Installation, python: str | None) -> "Release":
        """`version` may be `newest`."""
        installation.install_environment(python)
        if version == "newest":
            version = installation.newest_version(engine)

        release = Release(engine, version, installation)
        libraries = VLLM_LIBRARIES if engine == "vllm" else SGLANG_LIBRARIES
        installation.install_apart(release.packages, [f"{engine}=={version}", TRL, *libraries])
        if engine == "sglang":
            install_sglang_stubs(release.packages)
        return release

    def environment(self) -> dict[str, str]:
        """For a process that imports this release."""
        return {
            "PYTHONPATH": os.pathsep.join(map(str, [REPOSITORY, REPOSITORY / "proto/python", self.packages])),
            "PYTHONDONTWRITEBYTECODE": "",
            "GLOO_SOCKET_IFNAME": "lo",
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
            "TORCHDYNAMO_DISABLE": "1",
            "TRANSFORMERS_VERBOSITY": "error",
            "SGLANG_USE_CPU_ENGINE": "1",
            "VLLM_CACHE_ROOT": str(self.folder / "cache"),
            "VLLM_HOST_IP": "127.0.0.1",
            "VLLM_LOGGING_LEVEL": "ERROR",
            "VLLM_NO_USAGE_STATS": "1",
        }

    def command(self, module: str, *arguments: str | Path) -> list[str]:
        return [
            str(self.installation.python),
            "-m",
            f"{__package__}.{module}",
            *map(str, arguments),
        ]

    def run(self, module: str, *arguments: str | Path) -> Path:
        """Runs a module of this folder with this release, and returns the file that has its errors."""
        log = (self.folder / module).with_suffix(".log")
        with log.open("w") as errors:
            subprocess.run(self.command(module, *arguments), env=os.environ | self.environment(), stderr=errors)
        return log
