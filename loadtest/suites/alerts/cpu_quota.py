"""Limits a process's CPU time, as a container's limit does."""

import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

from loadtest.suites.alerts.deployment import Failure

PERIOD_MICROSECONDS = 10_000


def confine(process: subprocess.Popen[bytes], cores: float, cleanup: ExitStack) -> None:
    """Moves the process into a new child of this program's cgroup. The cleanup kills it."""
    quota = round(cores * PERIOD_MICROSECONDS)
    own = Path("/proc/self/cgroup").read_text()
    if version_1 := re.search(r"[:,]cpu(?:,[^:]*)?:/(.*)", own):
        parent = Path("/sys/fs/cgroup/cpu", version_1[1])
        limits = {"cpu.cfs_period_us": str(PERIOD_MICROSECONDS), "cpu.cfs_quota_us": str(quota)}
        limits["cpu.shares"] = "100000"
    else:
        parent = Path("/sys/fs/cgroup", own.rpartition("0::/")[2].strip())
        limits = {"cpu.max": f"{quota} {PERIOD_MICROSECONDS}", "cpu.weight": "10000"}

    # With the high weight, the process gets its whole quota on a busy machine too.
    group = parent / f"kvatlas-alerts-{process.pid}"
    try:
        group.mkdir()
        cleanup.callback(group.rmdir)
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        for name, value in {**limits, "cgroup.procs": str(process.pid)}.items():
            (group / name).write_text(value)
    except OSError as error:
        raise Failure(f"{error}; this scenario must be able to create cgroups with the CPU controller") from error
