"""Set-ups of an engine, chosen so that any two of their features meet in at least one of them."""

from dataclasses import dataclass
from functools import cache
from itertools import combinations, product
from typing import Any

LAYOUTS = {
    "vllm": ["full", "windows", "mamba"],
    "sglang": ["pages-of-16", "pages-of-1", "pages-and-windows"],
}
TIERS = {
    "vllm": ["", "cpu"],
    "sglang": ["", "write-through", "write-back"],
}
STARTS = ["cold", "late", "lossy"]
REQUESTS = 400


@dataclass(frozen=True)
class Features:
    tier: str = ""
    ranks: int = 1
    has_draft_model: bool = False
    has_adapters: bool = False
    has_salts: bool = False
    has_pictures: bool = False


@dataclass(frozen=True)
class Setup:
    layout: str
    start: str
    features: Features

    @property
    def is_upper_bound(self) -> bool:
        """SGLang's events do not describe windows."""
        return self.layout == "pages-and-windows"

    @property
    def name(self) -> str:
        features = self.features
        present = {
            features.tier: bool(features.tier),
            "ranks": features.ranks > 1,
            "draft": features.has_draft_model,
            "adapters": features.has_adapters,
            "salts": features.has_salts,
            "pictures": features.has_pictures,
        }
        return "+".join([self.layout, *(name for name, is_present in present.items() if is_present), self.start])


@cache
def all_setups(engine: str) -> dict[str, Setup]:
    """Each next set-up is the one with the most pairs that have not met yet."""
    choices: list[list[Any]] = [LAYOUTS[engine], STARTS, TIERS[engine], [2, 1], *[[True, False]] * 4]
    pairs = {values: set(combinations(enumerate(values), 2)) for values in product(*choices)}
    unmet = set().union(*pairs.values())

    # Only after a cold start must every prediction be equal, so each layout and tier has one with all features.
    chosen = [values for values in pairs if values[1] == "cold" and values[3:] == (2, True, True, True, True)]
    while unmet := unmet.difference(*(pairs[values] for values in chosen)):
        chosen.append(max(pairs, key=lambda values: len(pairs[values] & unmet)))

    setups = [Setup(layout, start, Features(*features)) for layout, start, *features in chosen]
    return {setup.name: setup for setup in setups}
