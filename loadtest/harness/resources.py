"""The memory, disk space, open files, metric series and CPU time of servers over a long run."""

import math
import os
import resource
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from loadtest.harness.processes import Server

# The report has the peak of each of these parts of the run.
PARTS = 8
# The peak of the last quarter may exceed that of the second by this share, plus the figure's slack.
GROWTH_MAX = 0.1
SLACK = {"memory MiB": 4, "disk MiB": 4, "open files": 32, "metric series": 32}


class Resources:
    def __init__(self) -> None:
        # By figure and by server or role, the peak of each part.
        self._peaks: dict[tuple[str, str], list[int]] = defaultdict(lambda: [0] * PARTS)
        # By server and process, because a server may restart.
        self._cpu_seconds: dict[tuple[str, int], float] = {}

    def sample(self, server: Server, metric_series: int, progress: float) -> None:
        """Skips a server that does not run. `progress` goes from 0 to 1."""
        if not (pid := server.pid()):
            return

        # Redis's files double if it rewrites them while it holds two checkpoints, and a sample meets the temporary
        # copy only by chance. One server has too few rewrites for a steady peak, so replicas count together.
        role = server.name.rpartition("-")[0]

        with suppress(FileNotFoundError, ProcessLookupError):
            figures = {
                ("memory MiB", server.name): memory_bytes(pid) >> 20,
                ("disk MiB", f"any {role}"): disk_bytes(server.folder / server.name) >> 20,
                ("open files", server.name): len(os.listdir(f"/proc/{pid}/fd")),
                ("metric series", server.name): metric_series,
            }
            part = min(int(progress * PARTS), PARTS - 1)
            for figure, value in figures.items():
                peaks = self._peaks[figure]
                peaks[part] = max(peaks[part], value)

            self._cpu_seconds[server.name, pid] = cpu_seconds(pid)

    def cpu_seconds_by_server(self) -> dict[str, float]:
        sums: dict[str, float] = defaultdict(float)
        for (name, _), seconds in self._cpu_seconds.items():
            sums[name] += seconds
        return sums

    def table(self) -> str:
        lines = [f"| figure | process | peak in each of {PARTS} parts of the run |", "| --- | --- | --- |"]
        for (figure, name), peaks in sorted(self._peaks.items()):
            if any(peaks):
                lines.append(f"| {figure} | {name} | {', '.join(map(str, peaks))} |")
        return "\n".join(lines)

    def growth(self, filling: float) -> list[str]:
        """Describes each figure that has not levelled off. Memory may grow for the share `filling` of the run."""
        sentences = []
        for (figure, name), peaks in sorted(self._peaks.items()):
            level_from = max(PARTS // 2, math.ceil(filling * PARTS) if figure == "memory MiB" else 0)
            before = max(peaks[PARTS // 4 : level_from])
            last = max(peaks[-PARTS // 4 :])
            if last > before * (1 + GROWTH_MAX) + SLACK[figure]:
                sentences.append(f"{name}: {figure} grew from {before} to {last} in the last quarter")
        return sentences


def memory_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()


def cpu_seconds(pid: int) -> float:
    """Includes the children that have ended, such as those with which Redis writes its files."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def disk_bytes(folder: Path) -> int:
    total = 0
    for file in folder.rglob("*"):
        with suppress(FileNotFoundError):
            total += file.stat().st_blocks * 512
    return total
