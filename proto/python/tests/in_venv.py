"""The distribution `kvatlas-client` in fresh environments without a compiler. It is built from the last commit.

Needs `git` and a package index. `KVATLAS_WHEEL` names a wheel of `kvatlas`; otherwise one is built, which needs Rust.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import unittest
import venv
from pathlib import Path

from fleet import REPOSITORY, Atlas, example, start_engines, wait_for

# Prints the version and the extras' requirements. Build backends differ in quotes and spaces.
METADATA = """
import re, sys
from importlib.metadata import requires, version
print(version(sys.argv[1]), sorted(re.sub("[ '\\"]", "", each) for each in requires(sys.argv[1])))
"""


class Installation(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        venv.create(self.folder, symlinks=True, with_pip=True)
        (self.folder / "bin/git").symlink_to(str(shutil.which("git")))
        self.environment = {**os.environ, "PATH": str(self.folder / "bin"), "PYTHONPATH": ""}

    def output(self, *command: str | Path) -> str:
        done = subprocess.run(command, env=self.environment, cwd=self.folder, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def install_client(self, *more: str | Path) -> None:
        """With the manual's command."""
        (command,) = re.findall(r"pip install .*git\+URL.*", (REPOSITORY / "docs/reference/api/python.md").read_text())
        self.output(*shlex.split(command.replace("URL", REPOSITORY.as_uri())), *more)

    def imported_from(self) -> str:
        return self.output("python", "-c", "import inspect, kvatlas; print(inspect.getfile(kvatlas.Client))")

    def test_the_example_of_the_manual_runs(self) -> None:
        self.install_client("openai")
        atlas = Atlas(self)
        program = example("custom-scheduler.md", "import kvatlas", atlas, start_engines(self, 2))
        self.assertTrue(self.output("python", "-c", program).strip())
        wait_for("the result", atlas.decisions, 30)
        self.assertGreater(atlas.decisions()[0]["result"]["prompt_tokens"], 0)

    def test_the_plugins_are_found_in_a_folder_on_the_python_path(self) -> None:
        self.install_client("--target", self.folder / "mounted")
        self.environment["PYTHONPATH"] = str(self.folder / "mounted")
        for host in ("litellm", "ray", "verl"):
            script = f"from importlib.util import find_spec; print(find_spec('kvatlas.{host}').origin)"
            self.assertIn("mounted", self.output("python", "-c", script))

    def test_each_distribution_outlives_the_other(self) -> None:
        wheel = Path(os.environ.get("KVATLAS_WHEEL") or self.build_wheel()).resolve()
        self.install_client(wheel)
        self.assertEqual(*(self.output("python", "-c", METADATA, name) for name in ("kvatlas", "kvatlas-client")))
        self.assertNotIn("kvatlas_client", self.imported_from())

        self.output("pip", "uninstall", "--yes", "kvatlas")
        self.assertIn("kvatlas_client", self.imported_from())

        self.output("pip", "install", wheel)
        self.output("pip", "uninstall", "--yes", "kvatlas-client")
        self.assertNotIn("kvatlas_client", self.imported_from())
        self.assertIn("kvatlas", self.output("kvatlas", "--version"))

    def build_wheel(self) -> Path:
        command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", str(self.folder), str(REPOSITORY)]
        subprocess.run(command, env={**os.environ, "MATURIN_PEP517_ARGS": "--profile dev"}, check=True)
        return next(self.folder.glob("kvatlas-*.whl"))


if __name__ == "__main__":
    unittest.main()
