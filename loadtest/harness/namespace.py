"""A network namespace that has only loopback."""

import ctypes
import os
import subprocess
from pathlib import Path

from loadtest.harness.processes import Failure

CLONE_NEWUSER = 0x1000_0000
CLONE_NEWNET = 0x4000_0000


def enter_own_network() -> None:
    """Without root it needs a user namespace, and so a process with a single thread, such as a new fork."""
    user = os.geteuid()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | (CLONE_NEWUSER if user else 0)):
        cause = os.strerror(ctypes.get_errno())
        raise Failure(f"no network namespace could be created: {cause}. Allow user namespaces, or run as root")

    if user:
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
