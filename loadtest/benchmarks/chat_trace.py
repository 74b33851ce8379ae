#!/usr/bin/env python3
"""Prints a trace of long chats behind one system prompt, for `loadtest-bench fleet --block-tokens 256 --trace FILE`."""

import argparse
import json
import random

CHATS = 1000
BLOCK_TOKENS = 256
SYSTEM_BLOCKS = 8
OPENING_BLOCKS = (24, 72)
BLOCKS_PER_TURN = 3
OUTPUT_TOKENS = 100
FEWEST_TURNS = 4


def block_ids(chat: int, blocks: int) -> list[int]:
    return [block * CHATS + (0 if block < SYSTEM_BLOCKS else chat) for block in range(blocks)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--pause", type=float, default=30, help="the median of the seconds between two turns")
    parser.add_argument("--spread", type=float, default=0.8, help="the standard deviation of a pause's logarithm")
    parser.add_argument("--turns", type=int, default=7, help="the most turns of a chat")
    args = parser.parse_args()
    if args.turns < FEWEST_TURNS:
        parser.error(f"--turns is {args.turns}; expected at least {FEWEST_TURNS}")

    chance = random.Random(1)
    for chat in range(CHATS):
        opening_blocks = chance.randint(*OPENING_BLOCKS)
        for turn in range(chance.randint(FEWEST_TURNS, args.turns)):
            blocks = opening_blocks + turn * BLOCKS_PER_TURN
            request = {
                "session_id": str(chat),
                "delay": round(1000 * args.pause * chance.lognormvariate(0, args.spread)),
                "input_length": blocks * BLOCK_TOKENS,
                "output_length": OUTPUT_TOKENS,
                "hash_ids": block_ids(chat, blocks),
            }
            print(json.dumps(request))


if __name__ == "__main__":
    main()
