"""A tenth of the requests to a small vision model has a picture. The index and all other predictions stay exact.

Each picture comes with a new system prompt, which a later conversation without a picture reuses.
"""

import base64
import io
import random
import time
from functools import partial

from PIL import Image

from loadtest.harness.conversations import Conversation, text
from loadtest.harness.front_end import OPERATORS
from loadtest.harness.model import VISION_MODEL, vision_model
from loadtest.harness.processes import ask
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS
from loadtest.real_engines.predictions.scenarios import Run, Scenario

ROUNDS = 3
PICTURES_IN_A_ROUND = 4
# Each has two turns, and one more conversation has one. That makes nine requests without a picture for each with one.
TEXTS_FOR_A_PICTURE = 4
PICTURE_PIXELS = (168, 168)


def pictures(run: Run) -> None:
    [engine] = run.engines
    model = f"--model={VISION_MODEL}={vision_model(run.installation)}"
    run.front_end.start(engine_flags=[model, f"--endpoint={engine.address}"])
    send = run.traffic.send_turn

    for _ in range(ROUNDS):
        systems = [text(60) for _ in range(PICTURES_IN_A_ROUND)]
        for system in systems:
            send(Conversation("chat", VISION_MODEL, False, system, picture=noise()))

        chat = partial(Conversation, "chat", VISION_MODEL, False)
        texts = [chat(system) for system in systems * TEXTS_FOR_A_PICTURE]
        for conversations in (texts, texts + [chat(system) for system in systems]):
            time.sleep(SECONDS_BETWEEN_TURNS)
            turns = [send(conversation) for conversation in conversations]
            run.expect_exact("without a picture", turns)
            run.expect(turns[0].is_hit, "the engine did not reuse the system prompt")

            trusts = [row["trust"] for row in ask(OPERATORS, "/v1/endpoints")["endpoints"]]
            run.expect(trusts == ["exact"], f"the trust is {trusts}")

    run.expect_no_findings("at the end")


def noise() -> str:
    """A random picture, as a data URL."""
    width, height = PICTURE_PIXELS
    file = io.BytesIO()
    Image.frombytes("RGB", PICTURE_PIXELS, random.randbytes(3 * width * height)).save(file, "png")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"


SCENARIOS = {f"{engine}-pictures": Scenario((f"{engine}-vision",), pictures) for engine in ("vllm", "sglang")}
