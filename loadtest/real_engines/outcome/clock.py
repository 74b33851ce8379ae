"""A run's clock is that of its event loop. All times in the suite are in that clock's seconds."""

import asyncio
import selectors
import time
from statistics import fmean

TICK_SECONDS = 0.05
ReadyFiles = list[tuple[selectors.SelectorKey, int]]


def now() -> float:
    return asyncio.get_running_loop().time()


class SlowedClock(selectors.DefaultSelector):
    """Each of its seconds takes `slowdown` real ones."""

    def __init__(self, slowdown: int) -> None:
        super().__init__()
        self._slowdown = slowdown

    def time(self) -> float:
        return time.monotonic() / self._slowdown

    def select(self, timeout: float | None = None) -> ReadyFiles:
        return super().select(None if timeout is None else timeout * self._slowdown)


class VirtualClock(selectors.DefaultSelector):
    """Jumps to the next timer instead of waiting, so it suits only runs without other processes."""

    _seconds = 0.0

    def time(self) -> float:
        return self._seconds

    def select(self, timeout: float | None = None) -> ReadyFiles:
        self._seconds += timeout or 0
        return super().select(0)


class EventLoop(asyncio.SelectorEventLoop):
    def __init__(self, clock: SlowedClock | VirtualClock) -> None:
        self._clock = clock
        super().__init__(clock)

    def time(self) -> float:
        return self._clock.time()


class LagMeter:
    """Measures how late timers fire. The engines' steps and the clients' requests are just as late."""

    def __init__(self) -> None:
        self._lags = [0.0]

    async def run(self) -> None:
        due = now() + TICK_SECONDS
        while True:
            await asyncio.sleep(due - now())
            while due <= now():
                self._lags.append(now() - due)
                due += TICK_SECONDS

    @property
    def mean_seconds(self) -> float:
        return fmean(self._lags)

    @property
    def longest_seconds(self) -> float:
        return max(self._lags)
