"""The CPU time of the programs that route."""

import os
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Protocol

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class Process(Protocol):
    def pid(self) -> int | None: ...


class CpuMeter:
    """A process that ends counts up to the last `sample`."""

    def __init__(self) -> None:
        self._processes: list[tuple[str, Process]] = []
        # By program and process ID.
        self._ticks: dict[tuple[str, int], int] = {}
        self._ticks_at_reset: dict[tuple[str, int], int] = {}

    def watch(self, program: str, *processes: Process) -> None:
        self._processes += [(program, process) for process in processes]

    def sample(self) -> None:
        for program, process in self._processes:
            if pid := process.pid():
                with suppress(OSError):
                    user_ticks, system_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
                    self._ticks[program, pid] = int(user_ticks) + int(system_ticks)

    def reset(self) -> None:
        self.sample()
        self._ticks_at_reset = dict(self._ticks)

    def seconds(self) -> dict[str, float]:
        """Since the reset, by program."""
        self.sample()
        seconds: dict[str, float] = defaultdict(float)
        for (program, pid), ticks in self._ticks.items():
            seconds[program] += (ticks - self._ticks_at_reset.get((program, pid), 0)) / TICKS_PER_SECOND
        return dict(seconds)
