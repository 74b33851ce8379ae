#!/usr/bin/env python3
"""Takes the manual's pictures of both demos: the index service, the router, and one of the router's engines.

Needs Chromium.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LOCAL = urllib.request.build_opener(urllib.request.ProxyHandler({}))
CHROMIUM = [
    "chromium",
    "--headless=new",
    "--no-sandbox",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--disable-lcd-text",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--virtual-time-budget=900",
]


def screenshot(url: str, file: Path, size: str = "1200,956") -> None:
    with tempfile.TemporaryDirectory() as profile:
        options = [f"--user-data-dir={profile}", f"--window-size={size}", f"--screenshot={file.resolve()}"]
        subprocess.run([*CHROMIUM, *options, url], check=True, capture_output=True)


@contextmanager
def demo(kvatlas: Path, *flags: str) -> Iterator[str]:
    """Runs a demo, and yields the URL of its dashboard."""
    command = [str(kvatlas), "demo", "--serve=0", "--listen=0", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield dashboard_url(process.stdout)
        finally:
            process.terminate()


def dashboard_url(output: Iterable[str]) -> str:
    for line in output:
        if found := re.match(r"(?:Open|The dashboard at) (http://\S+)", line):
            return found[1]
    sys.exit("The demo has ended without naming its dashboard. Its error is above.")


def take_router_pictures(dashboard: str, folder: Path) -> None:
    screenshot(dashboard, folder / "overview.png")

    engines = json.load(LOCAL.open(f"{dashboard}/v1/overview"))["engines"]
    address = next(engine["address"] for engine in engines if engine["name"] == "engine-1")
    screenshot(f"{dashboard}/#engine?address={address}", folder / "engine.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kvatlas", type=Path, default=ROOT / "target/release/kvatlas")
    parser.add_argument("--seconds", type=float, default=100, help="of traffic before the pictures")
    parser.add_argument("--output", type=Path, default=ROOT / "docs/images", help="the folder of the pictures")
    args = parser.parse_args()

    with demo(args.kvatlas) as router, demo(args.kvatlas, "--replicated") as index:
        time.sleep(args.seconds)
        screenshot(index, args.output / "index.png", size="1360,872")
        take_router_pictures(router, args.output)


if __name__ == "__main__":
    main()
