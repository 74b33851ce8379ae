"""Installs the other routers and vLLM's multi-turn benchmark beside an environment that has vLLM."""

import os
import re
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from loadtest.harness.install import Installation

ROUTERS = ["smg==1.13.0", "vllm-router==0.1.17"]
# What the routers and the benchmarks import beyond vLLM's requirements.
LIBRARIES = ["orjson", "grpcio", "grpcio-health-checking", "pandas", "python-dateutil", "pytz"]
# The multi-turn benchmark is in vLLM's source distribution, and not in its wheels.
SOURCE_VERSION = "0.32.0"
SOURCE_SHA256 = "d2c957d5eee3d0985012151315ddc62cbe0cd368fc96a5fc3510438d9dddf2ad"
# pip runs the distribution's setup.py to read its name, which needs these packages.
SETUP_LIBRARIES = ["setuptools<81", "setuptools-scm", "vcs-versioning", "setuptools-rust", "semantic-version", "wheel"]
# The conversations are cut from these pages of vLLM's manual, which have more than 100,000 tokens.
TEXT_PAGES = r"[^/]+/docs/design/[^/]+\.md"
MULTI_TURN_SCRIPTS = r"[^/]+/benchmarks/multi_turn/[^/]+\.py"


@dataclass(frozen=True)
class Tools:
    installation: Installation

    @property
    def folder(self) -> Path:
        return Path(self.installation.root, "routers")

    @property
    def packages(self) -> Path:
        return self.folder / "packages"

    @property
    def multi_turn(self) -> Path:
        return self.folder / "multi_turn"

    @property
    def text(self) -> Path:
        return self.folder / "text.txt"

    def install(self) -> None:
        self.installation.install_apart(self.packages, [*ROUTERS, *LIBRARIES])
        self.installation.install_apart(self.folder / "setup", SETUP_LIBRARIES)
        self.installation.step("routers/multi_turn", [SOURCE_SHA256, TEXT_PAGES], self._install_multi_turn)

    def _install_multi_turn(self) -> None:
        self.multi_turn.mkdir(exist_ok=True)
        pages = {}
        with TemporaryDirectory() as folder, tarfile.open(self._download_source(Path(folder))) as source:
            for member in source:
                if re.fullmatch(MULTI_TURN_SCRIPTS, member.name):
                    (self.multi_turn / Path(member.name).name).write_bytes(read(source, member))
                elif re.fullmatch(TEXT_PAGES, member.name):
                    pages[member.name] = read(source, member)

        text = b"\n".join(page for _, page in sorted(pages.items()))
        self.text.write_bytes(re.sub(b" +", b" ", text))

    def _download_source(self, folder: Path) -> Path:
        requirements = folder / "requirements.txt"
        requirements.write_text(f"vllm=={SOURCE_VERSION} --hash=sha256:{SOURCE_SHA256}")
        download = "-m pip download --quiet --no-deps --no-binary vllm --no-build-isolation".split()
        environment = {
            "PYTHONPATH": str(self.folder / "setup"),
            "VLLM_TARGET_DEVICE": "empty",
            "VLLM_VERSION_OVERRIDE": SOURCE_VERSION,
        }

        command: list[str | Path] = [
            self.installation.python,
            *download,
            "--requirement",
            requirements,
            "--dest",
            folder,
        ]
        subprocess.run(command, env=os.environ | environment, check=True)
        return folder / f"vllm-{SOURCE_VERSION}.tar.gz"


def read(archive: tarfile.TarFile, member: tarfile.TarInfo) -> bytes:
    file = archive.extractfile(member)
    return file.read() if file else b""
