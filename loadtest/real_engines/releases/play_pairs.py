"""Judges the predictions for one set-up of `pairs.py` by what their trust promises."""

from collections import Counter
from pathlib import Path

from loadtest.real_engines.releases.pairs import Setup
from loadtest.real_engines.releases.play_layout import Prediction, play
from loadtest.real_engines.releases.recordings import Outcome

# After missed events, `partial` allows a few evicted blocks, and `done` a few missing ones.
BROKEN_SHARE_MAX = 0.02


def play_setup(kvatlas: Path, recording: Path, setup: Setup) -> Outcome:
    judged = play(kvatlas, recording, setup.start)
    texts = [one for one in judged if not one.has_picture]
    broken = [one for one in judged if breaks_promise(one)]
    trusts = Counter(one.trust for one in judged if one.trust)

    figures = [
        f"{sum(one.predicted == one.cached for one in texts)} of {len(texts)} equal",
        f"{sum(one.predicted > one.cached for one in texts)} too high",
        f"{sum(one.cached > 0 for one in texts)} hits",
        *(f"{count} {trust}" for trust, count in trusts.items()),
    ]
    allowed = 0 if setup.start == "cold" else BROKEN_SHARE_MAX * len(judged)
    differences = [str(one) for one in broken if len(broken) > allowed or one.trust == "exact"]
    if setup.start == "cold" and set(trusts) != {"exact"} and not setup.is_upper_bound:
        differences.append("no event was missed, but the trust is not always exact")
    return Outcome(", ".join(figures), differences)


def breaks_promise(one: Prediction) -> bool:
    if one.predicted > one.cached:
        return one.trust != "suspect"
    return one.predicted < one.cached and one.claims_all and not one.has_picture
