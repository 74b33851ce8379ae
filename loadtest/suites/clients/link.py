"""A TCP relay that stands for a long link between clusters."""

import asyncio
import threading
from contextlib import suppress

ONE_WAY_SECONDS = 0.04
Address = tuple[str, int]


class Link:
    """Delays both directions. While it `is_cut`, connections go silent without an error, and stay so."""

    def __init__(self, listen: Address, target: Address) -> None:
        self.is_cut = False
        self.target = target
        # The event loop keeps only weak references to its tasks.
        self._connections: set[asyncio.Task[None] | None] = set()

        loop = asyncio.new_event_loop()
        self._server = loop.run_until_complete(asyncio.start_server(self._connect, *listen))
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(asyncio.current_task())
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection(*self.target)
            await asyncio.gather(self._relay(reader, far_writer), self._relay(far_reader, writer))
        writer.close()
        self._connections.remove(asyncio.current_task())

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        has_dropped = False
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                has_dropped |= self.is_cut
                if not has_dropped:
                    loop.call_later(ONE_WAY_SECONDS, writer.write, data)

        await asyncio.sleep(ONE_WAY_SECONDS)
        if not has_dropped and not self.is_cut:
            writer.close()
