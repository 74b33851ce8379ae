"""Request bodies in bytes, against a running `kvatlas`."""

from __future__ import annotations

import asyncio
import json
import re
import unittest
from collections.abc import Callable
from typing import Any

import kvatlas
from kvatlas._encoding import PICK_OBJECTS, SCORE_OBJECTS
from kvatlas._raw_body import FIELDS

from fleet import MODEL, REPOSITORY, Atlas, start_engines

QUESTION = 'Is "}, {" caf\u00e9 \\ \U0001f600?'
MESSAGES = [{"role": "user", "content": QUESTION}]
BODIES: dict[str, dict[str, Any]] = {
    "chat": {"model": MODEL, "messages": MESSAGES},
    "completion": {"model": MODEL, "prompt": QUESTION},
    "responses": {"model": MODEL, "input": MESSAGES},
    "messages": {"model": MODEL, "max_tokens": 1, "messages": MESSAGES, "system": "Be brief."},
}
CHAT = json.dumps(BODIES["chat"]).encode()


class RawBodies(unittest.TestCase):
    client: kvatlas.Client
    url: str

    @classmethod
    def setUpClass(cls) -> None:
        cleanups = unittest.TestCase()
        cls.addClassCleanup(cleanups.doCleanups)
        cls.url = Atlas(cleanups, *start_engines(cleanups, 1)).url
        cls.client = kvatlas.Client(cls.url, timeout=60)
        cls.addClassCleanup(cls.client.close)

    def calls(self) -> list[Callable[[Any], int | None]]:
        """Each takes the arguments of a prompt, and returns the number of its tokens."""

        def pick(prompt: Any) -> int:
            with self.client.pick(**prompt) as picked:
                return int(picked.prompt_tokens)

        def pick_batch(prompt: Any) -> int:
            with self.client.pick_batch("", [prompt]) as picks:
                return int(picks[0].prompt_tokens)

        return [lambda prompt: self.client.score(**prompt).prompt_tokens, pick, pick_batch]

    def test_bytes_in_any_encoding_give_the_tokens_of_the_parsed_body(self) -> None:
        for field, parsed in BODIES.items():
            text = f" \r\n{json.dumps(parsed, ensure_ascii=False, indent=1)}\t\n"
            forms: list[Any] = [text.encode(name) for name in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32")]
            forms += [bytearray(forms[0]), memoryview(forms[0])]

            prompts: list[Any] = [{field: body} for body in [parsed, *forms]]
            tokens = [self.client.score(include_token_ids=True, **prompt).token_ids for prompt in prompts]
            self.assertTrue(tokens[0])
            self.assertEqual(tokens, tokens[:1] * len(tokens), field)

    def test_picks_and_asyncio_take_bytes(self) -> None:
        async def ask() -> list[int | None]:
            async with kvatlas.AsyncClient(self.url, timeout=60) as client:
                async with client.pick(chat=CHAT) as pick, client.pick_batch("", [{"chat": CHAT}]) as picks:
                    scores = await client.score(chat=CHAT, weights={"gpu": 1})
                    return [scores.prompt_tokens, pick.prompt_tokens, picks[0].prompt_tokens]

        expected = self.client.score(chat=BODIES["chat"]).prompt_tokens
        self.assertEqual([call({"chat": CHAT}) for call in self.calls()], [expected] * 3)
        self.assertEqual(asyncio.run(ask()), [expected] * 3)

    def test_invalid_bytes_are_refused_as_no_json(self) -> None:
        bodies = [b"", b" \n", b"null", b"[]", CHAT[:-1], CHAT + CHAT, b'{"a":}', b'{"a":"\xff"}', b"\xff\xfe{"]
        for call in self.calls():
            for body in bodies:
                with self.subTest(body), self.assertRaisesRegex(kvatlas.Error, "JSON") as refused:
                    call({"chat": body})
                self.assertEqual(refused.exception.code, "invalid_argument")

    def test_bytes_cannot_add_fields_or_requests(self) -> None:
        added = [b',"candidates":[]', b',"priority":9', b',"tenant":"x}', b'},{"chat":' + CHAT, b"}"]
        for name in (*SCORE_OBJECTS, *FIELDS):
            added += [b',"%b":{}' % name.encode(), b',"candidates":[],"%b":{}' % name.encode()]
        added += [b',"weight\\u0073":{}', b',"keys":{"values":[],"form":"local"}']

        for call in self.calls():
            for text in added:
                with self.subTest(text), self.assertRaises(kvatlas.Error) as refused:
                    call({"chat": CHAT + text})
                self.assertEqual(refused.exception.code, "invalid_argument")

    def test_client_knows_every_field_that_takes_an_object(self) -> None:
        """Released clients rely on these lists. A body in bytes could set a new such field, and others before it."""
        description = (REPOSITORY / "services/kvatlas/src/openapi.yaml").read_text()
        anchors = "|".join(re.findall(r"&(\w+)\s+\{?type: \[?object", description))
        object_type = rf"\{{?type: \[?object|\{{?\$ref|\*(?:{anchors})\b"
        takes_object = re.compile(rf"^ {{8}}(\w+):(?: &\w+)?\s+(?:{object_type})", re.MULTILINE)

        for schema, objects in (("ScoreRequest", {*SCORE_OBJECTS, "keys"}), ("PickRequest", set(PICK_OBJECTS))):
            fields = re.split(r"\n {4}\w", description.partition(f"\n    {schema}:\n")[2])[0]
            self.assertEqual(set(takes_object.findall(fields)), {*objects, *FIELDS}, schema)


if __name__ == "__main__":
    unittest.main()
