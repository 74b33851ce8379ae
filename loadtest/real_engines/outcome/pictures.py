"""Pictures of noise, and the tokens and hashes that an engine makes of them."""

import base64
import hashlib
import struct
import zlib
from dataclasses import dataclass
from functools import cache
from random import Random

URL_PREFIX = "data:image/png;base64,"
PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
# A square of so many pixels on each side is one token, as in Qwen3-VL.
TOKEN_PIXELS = 32


@dataclass(frozen=True)
class Picture:
    # vLLM adds it to the hash of each block that has a token of the picture.
    digest: str
    tokens: int


def picture_url(random: Random) -> str:
    """A PNG of 300 to 1,200 tokens, with one bit for each pixel."""
    width, height = TOKEN_PIXELS * random.randint(20, 40), TOKEN_PIXELS * random.randint(15, 30)
    rows = b"".join(b"\0" + random.randbytes(width // 8) for _ in range(height))

    header = struct.pack(">IIBBBBB", width, height, 1, 0, 0, 0, 0)
    chunks = [png_chunk(b"IHDR", header), png_chunk(b"IDAT", zlib.compress(rows, level=0)), png_chunk(b"IEND", b"")]
    return URL_PREFIX + base64.b64encode(PNG_SIGNATURE + b"".join(chunks)).decode()


def png_chunk(kind: bytes, data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))


@cache
def read_picture(url: str) -> Picture:
    file = base64.b64decode(url.removeprefix(URL_PREFIX))
    width, height = struct.unpack_from(">II", file, file.index(b"IHDR") + 4)
    return Picture(hashlib.sha256(file).hexdigest(), width * height // TOKEN_PIXELS**2)
