#!/usr/bin/env python3
"""Takes the manual's pictures of `kvatlas demo --serve`: the overview, and the view of one engine.

Needs Chromium.
"""

import argparse
import json
import subprocess
import tempfile
import time
import urllib.request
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
    "--window-size=1200,956",
    "--virtual-time-budget=900",
]


def screenshot(url: str, file: Path) -> None:
    with tempfile.TemporaryDirectory() as profile:
        command = [*CHROMIUM, f"--user-data-dir={profile}", f"--screenshot={file.resolve()}", url]
        subprocess.run(command, check=True, capture_output=True)


def take_pictures(dashboard: str, folder: Path) -> None:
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

    command = [args.kvatlas, "demo", "--serve=0", "--listen=0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
        try:
            assert demo.stdout
            dashboard = next(word for word in demo.stdout.readline().split() if word.startswith("http://"))
            time.sleep(args.seconds)
            take_pictures(dashboard, args.output)
        finally:
            demo.terminate()


if __name__ == "__main__":
    main()
