"""An outage of KVAtlas under traffic, and what becomes of the conversations during it."""

import asyncio

from loadtest.real_engines.outcome.clients import Chat
from loadtest.real_engines.outcome.cpu_time import CpuMeter
from loadtest.real_engines.outcome.gateways import Gateways
from loadtest.real_engines.outcome.prompts import encode
from loadtest.real_engines.outcome.ranks import Rank
from loadtest.real_engines.outcome.results import Outage

# By then every chat has begun.
OUTAGE_SECONDS = 12


class OutageMeter:
    def __init__(self, ranks: list[Rank], outage: Outage, cpu: CpuMeter) -> None:
        self.has_begun = False
        self._ranks = ranks
        self._outage = outage
        self._cpu = cpu
        # By the number of the conversation.
        self._last_ranks: dict[int, list[Rank]] = {}

    async def begin_later(self, kvatlas: Gateways) -> None:
        await asyncio.sleep(OUTAGE_SECONDS)
        self._cpu.sample()
        self.has_begun = True
        kvatlas.begin_outage()

    def count(self, chat: Chat, was_sent_in_outage: bool) -> None:
        """Call it when a request has ended."""
        reply = tuple(encode(chat.reply))
        ranks = [rank for rank in self._ranks if reply in rank.replies]
        last_ranks = self._last_ranks.get(chat.prefix)
        self._last_ranks[chat.prefix] = ranks

        if was_sent_in_outage:
            self._outage.requests += 1
            self._outage.later_turns += last_ranks is not None
            self._outage.kept_turns += ranks == last_ranks
