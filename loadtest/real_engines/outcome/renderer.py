"""vLLM's render route, which llm-d's precise index calls for every request. Its argument is the port."""

import asyncio
import sys

from aiohttp import web

from loadtest.real_engines.outcome.prompts import TOKENIZER, prompt_parts


async def render_chat(request: web.Request) -> web.Response:
    """Tokenizes the whole chat, as vLLM does. Calls run in parallel, because llm-d spreads them over the engines."""
    parts = prompt_parts((await request.json())["messages"])
    # No cell with pictures has this renderer.
    prompt = "".join(part for part in parts if isinstance(part, str))
    # Only the methods for batches release Python's lock.
    [encoding] = await asyncio.to_thread(TOKENIZER.encode_batch_fast, [prompt])
    return web.json_response({"token_ids": encoding.ids})


async def health(_: web.Request) -> web.Response:
    return web.Response()


if __name__ == "__main__":
    application = web.Application()
    application.add_routes([web.post("/v1/chat/completions/render", render_chat), web.get("/health", health)])
    web.run_app(application, host="127.0.0.1", port=int(sys.argv[1]), access_log=None)
