"""Builds the programs that the guide to the index service prints, so that the suite tests what readers copy."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from replicated import MODEL, ROOT

GUIDE = ROOT / "docs/guides/integrations/index-service.md"
GO_MODULE = ROOT / "target/clients/go"
GO_GRPC = "google.golang.org/grpc@v1.83.1"
GO_PLUGINS = [
    "google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.11",
    "google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2",
]
PROTOC = [sys.executable, "-m", "grpc_tools.protoc"]


def build_programs(folder: Path) -> None:
    """Leaves `score.py` in the folder, and `score` where Go is installed."""
    shutil.copy(ROOT / "proto/service-config.json", folder)
    (folder / "score.py").write_text(program("python", folder))
    stubs = [f"-I{ROOT}/proto/kvatlas/v1", "--python_out=.", "--grpc_python_out=.", "scorer.proto"]
    subprocess.run([*PROTOC, *stubs], cwd=folder, check=True)

    if shutil.which("go"):
        build_go(folder)
    else:
        print("go is not installed, so the guide's Go program is left out", flush=True)


def build_go(folder: Path) -> None:
    plugins = GO_MODULE / "bin"
    environment = {**os.environ, "GOBIN": str(plugins), "PATH": f"{plugins}:{os.environ['PATH']}"}

    def run(*command: str) -> None:
        subprocess.run(command, cwd=GO_MODULE, env=environment, check=True)

    if not (plugins / "protoc-gen-go-grpc").exists():
        GO_MODULE.mkdir(parents=True, exist_ok=True)
        (GO_MODULE / "go.mod").write_text("module scheduler\n")
        run("go", "get", GO_GRPC)
        for plugin in GO_PLUGINS:
            run("go", "install", plugin)

    (GO_MODULE / "main.go").write_text(program("go", folder))
    run(*PROTOC, f"-I{ROOT}/proto", "--go_out=.", "--go-grpc_out=.", "kvatlas/v1/scorer.proto")
    run("go", "build", "-mod=mod", "-buildvcs=false", "-o", str(folder / "score"))


def program(language: str, credentials: Path) -> str:
    """Only the model and the folder of the credentials differ from the guide."""
    return code_of(GUIDE, language).replace("/etc/kvatlas", str(credentials)).replace("Qwen/Qwen3-32B", MODEL)


def code_of(guide: Path, language: str) -> str:
    (code,) = re.findall(f"^```{language}\n(.*?)^```", guide.read_text(), re.MULTILINE | re.DOTALL)
    return str(code)
