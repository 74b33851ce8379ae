"""The installation for the user's own engines. It imports the user's vLLM, and leaves that environment unchanged."""

import site
import sys
from importlib.util import find_spec
from pathlib import Path

from loadtest.harness.install import Installation


def installation_with_own_vllm(folder: Path) -> Installation:
    """A small environment that also sees all packages of the running Python."""
    python = f"python{sys.version_info.major}.{sys.version_info.minor}"
    installation = Installation(folder / f"own-vllm-{python}")
    if installation.is_active:
        return installation

    if not find_spec("vllm"):
        sys.exit(
            f"{sys.executable} has no package vllm. With --endpoints, the benchmarks use your own vLLM. "
            "Activate its environment, or run this command in its container."
        )
    installation.step("venv", [sys.executable], lambda: installation.create_environment(sys.executable))

    # Unlike a plain path, addsitedir also finds a vLLM that was installed with `pip install --editable`.
    folders = [path for path in sys.path if path in [*site.getsitepackages(), site.getusersitepackages()]]
    lines = [f"import site; site.addsitedir({path!r})\n" for path in folders]
    (installation.root / f"venv/lib/{python}/site-packages/own-vllm.pth").write_text("".join(lines))
    return installation
