"""Builds the gRPC programs that the manual prints, so that the suite tests what readers copy."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from loadtest.suites.clients.replicated import MODEL, ROOT

PAGES = {"go": ROOT / "docs/guides/integrations/index-service.md", "python": ROOT / "docs/reference/api/grpc.md"}
GO_MODULE = ROOT / "proto/go"
PROTOC = [sys.executable, "-m", "grpc_tools.protoc"]


def build_programs(folder: Path) -> None:
    """Leaves `score.py` and the Go program `score` in the folder."""
    shutil.copy(ROOT / "proto/service-config.json", folder)
    (folder / "score.py").write_text(program("python", folder))
    stubs = [f"-I{ROOT}/proto/kvatlas/v1", "--python_out=.", "--grpc_python_out=.", "scorer.proto"]
    subprocess.run([*PROTOC, *stubs], cwd=folder, check=True)

    build_go(program("go", folder), folder)


def build_go(source: str, folder: Path) -> Path:
    """Builds a module of its own, which imports the client as the guide says."""
    module = folder / "scheduler"
    module.mkdir()
    (module / "main.go").write_text(source)

    # These files stand for `go mod tidy`, which needs a module proxy.
    for name in ("go.mod", "go.sum"):
        shutil.copy(GO_MODULE / name, module)

    def go(*arguments: str) -> str:
        return subprocess.check_output([GO_MODULE / "tools.sh", "go", *arguments], cwd=module, text=True).strip()

    client = go("list", "-m")
    go("mod", "edit", "-module=scheduler", f"-require={client}@v0.0.0", f"-replace={client}={GO_MODULE}")
    go("build", "-o", str(folder / "score"))

    grpc = Path(go("list", "-f={{.Dir}}", "google.golang.org/grpc"))
    (version,) = re.findall('Version = "(.*)"', (grpc / "version.go").read_text())
    print(f"built {len(source.splitlines())} lines with {go('env', 'GOVERSION')} and grpc-go {version}", flush=True)
    return folder / "score"


def program(language: str, credentials: Path) -> str:
    """Only the model and the folder of the credentials differ from the manual."""
    code = code_of(PAGES[language], language)
    return code.replace("/etc/kvatlas", str(credentials)).replace("Qwen/Qwen3-32B", MODEL)


def code_of(guide: Path, language: str) -> str:
    (code,) = re.findall(f"^```{language}\n(.*?)^```", guide.read_text(), re.MULTILINE | re.DOTALL)
    return str(code)
