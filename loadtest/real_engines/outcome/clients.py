"""The kinds of traffic. A seed fixes every request, whatever the routing and the timing."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import sqrt
from random import Random

from loadtest.real_engines.outcome.pictures import picture_url
from loadtest.real_engines.outcome.prompts import END_OF_REASONING, Message, message, text, with_picture

SYSTEM_PROMPTS = [message("system", text(Random(number), 1000, 2000)) for number in range(2)]
LONG_SYSTEM_PROMPT = message("system", text(Random("long"), 8000, 8000))
LATER_PICTURE_SHARE = 0.2
RISING_CHATS = 64
RISING_SECONDS = 30


@dataclass(frozen=True)
class Chat:
    """One request."""

    # The number of its document, conversation or burst.
    prefix: int
    messages: Sequence[Message]
    # The engine generates this text.
    reply: str


@dataclass(frozen=True)
class Client:
    number: int
    random: Random
    send: Callable[[Chat], Awaitable[None]]

    @property
    def system_prompt(self) -> Message:
        return SYSTEM_PROMPTS[self.number % len(SYSTEM_PROMPTS)]

    def text(self, least_tokens: int, most_tokens: int) -> str:
        return text(self.random, least_tokens, most_tokens)

    async def ask(self, messages: Sequence[Message], reply: str, delay_seconds: float = 0) -> None:
        await asyncio.sleep(delay_seconds)
        await self.send(Chat(self.number, tuple(messages), reply))

    async def arrive_within(self, seconds: float) -> None:
        await asyncio.sleep(self.random.uniform(0, seconds))

    async def pause_before(self, turn: int) -> None:
        """A person's pause outlasts `epp.speculation`. A shorter one would hide what the index says."""
        if turn:
            await asyncio.sleep(self.random.uniform(5.5, 7))


async def documents(client: Client) -> None:
    document = message("system", client.text(3500, 5000))
    await client.arrive_within(14)

    questions = []
    for number in range(6):
        messages = [document, message("user", client.text(50, 700))]
        questions.append(client.ask(messages, client.text(10, 40), 9 * number + client.random.uniform(0, 1.5)))
    await asyncio.gather(*questions)


async def chats(client: Client, retrieves: bool = False) -> None:
    """Retrieved passages follow the newest question, and are left out of the history."""
    history = [client.system_prompt]
    await client.arrive_within(12)

    for turn in range(6):
        await client.pause_before(turn)
        question = client.text(100, 400) if turn else client.text(1000, 4000)
        passages = client.text(500, 1000) if retrieves else ""
        reply = client.text(15, 45)
        await client.ask([*history, message("user", question + passages)], reply)
        history += [message("user", question), message("assistant", reply)]


async def pictures(client: Client) -> None:
    """As `chats`, but the first message begins with a picture, and so do some later ones."""
    history = [client.system_prompt]
    await client.arrive_within(12)

    for turn in range(6):
        await client.pause_before(turn)
        question = client.text(100, 400) if turn else client.text(1000, 4000)
        has_picture = not turn or client.random.random() < LATER_PICTURE_SHARE
        history.append(message("user", with_picture(picture_url(client.random), question) if has_picture else question))
        reply = client.text(15, 45)
        await client.ask(history, reply)
        history.append(message("assistant", reply))


async def reasoning(client: Client) -> None:
    """A task takes several tool calls. The next task drops their reasoning, so its prompt branches off early."""
    history = [client.system_prompt]
    await client.arrive_within(12)

    for task in range(3):
        await client.pause_before(task)
        for step in range(client.random.randint(4, 6)):
            content = client.text(100, 600) if task or step else client.text(1000, 4000)
            history.append(message("tool" if step else "user", content))
            reply = client.text(10, 30) + END_OF_REASONING + client.text(3, 8)
            await client.ask(history, reply)
            history.append(message("assistant", reply))


async def agents(client: Client) -> None:
    history = [client.system_prompt, message("user", client.text(1000, 4000))]
    await client.arrive_within(8)

    for _ in range(10):
        reply = client.text(10, 40)
        await client.ask(history, reply)
        history += [message("assistant", reply), message("tool", client.text(200, 800))]


async def bursts(client: Client) -> None:
    prompt = [message("user", client.text(3500, 5000))]
    await asyncio.sleep(0.8 * client.number + client.random.random())
    await asyncio.gather(*(client.ask(prompt, client.text(10, 40)) for _ in range(8)))


async def rising(client: Client) -> None:
    """The rate of new chats rises linearly from 0, so one engine is enough at first."""
    history = [LONG_SYSTEM_PROMPT]
    await asyncio.sleep(RISING_SECONDS * sqrt((client.number + client.random.random()) / RISING_CHATS))

    for turn in range(3):
        await client.pause_before(turn)
        history.append(message("user", client.text(200, 500)))
        reply = client.text(50, 100)
        await client.ask(history, reply)
        history.append(message("assistant", reply))


# What each client does, and the number of clients.
CLIENTS: dict[str, tuple[Callable[[Client], Awaitable[None]], int]] = {
    "documents": (documents, 48),
    "chats": (chats, 40),
    "retrieval": (partial(chats, retrieves=True), 40),
    "pictures": (pictures, 40),
    "reasoning": (reasoning, 24),
    "agents": (agents, 24),
    "bursts": (bursts, 24),
    "rising": (rising, RISING_CHATS),
}


def system_prompts(traffic: str) -> list[Message]:
    return [LONG_SYSTEM_PROMPT] if traffic == "rising" else SYSTEM_PROMPTS


async def send_traffic(traffic: str, seed: int, send: Callable[[Chat], Awaitable[None]]) -> None:
    behave, count = CLIENTS[traffic]
    await asyncio.gather(*(behave(Client(number, Random(f"{seed} {number}"), send)) for number in range(count)))
