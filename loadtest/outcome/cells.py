"""A cell is a cache layout, a kind of traffic, and the conditions under which the engines serve that traffic."""

from dataclasses import dataclass, field

from layouts import MODELS
from recordings import Json

TRAFFIC = ["documents", "chats", "retrieval", "reasoning", "agents", "bursts", "rising"]
CONDITIONS = [
    "overflow",
    "warm",
    "ranks",
    "cpu-tier",
    "second-scheduler",
    "two-gateways",
    "restarts",
    "joining",
    "two-copies",
]
# The ways of calling KVAtlas beside its gateway. `--scheduler` adds the caller `scheduler`.
CALLERS = ["example", "pick", "envoy"]
# With `joining`, the traffic begins at so many ranks.
FIRST_RANKS = 2

# With the callers that run in each.
DEFAULT_CELLS = {
    "gpt-oss+documents": [],
    "qwen3.5+documents": CALLERS,
    "gpt-oss+retrieval": ["example"],
    "qwen3.5+retrieval": [],
    "qwen3.5+reasoning+overflow": [],
    "qwen3+agents": ["example"],
    "deepseek-v4+agents+ranks": [],
    "gpt-oss+documents+cpu-tier": [],
    "qwen3.5+bursts+two-copies": CALLERS,
    "qwen3.5+bursts+two-gateways": [],
    "qwen3+rising": ["example"],
    "qwen3+rising+joining": ["example"],
    "qwen3+chats+warm+second-scheduler": [],
    "gpt-oss+chats+second-scheduler": [],
    "qwen3+chats+restarts": [],
    "qwen3.5+chats+restarts": [],
}


@dataclass(frozen=True)
class Cell:
    layout: str
    traffic: str
    conditions: tuple[str, ...]
    # Further engine arguments of vLLM.
    arguments: Json = field(default_factory=dict)
    callers: tuple[str, ...] = ()

    @staticmethod
    def named(name: str, arguments: Json) -> "Cell":
        layout, _, rest = name.partition("+")
        traffic, *conditions = rest.split("+")

        for part, known in [(layout, list(MODELS)), (traffic, TRAFFIC), *((one, CONDITIONS) for one in conditions)]:
            if part not in known:
                raise ValueError(f"'{part}' in the cell {name} is not one of {', '.join(known)}")

        if "joining" in conditions:
            if traffic in ("documents", "bursts"):
                raise ValueError(f"'joining' in the cell {name} needs traffic with a shared system prompt")
            if conflicts := sorted({"warm", "second-scheduler", "two-gateways", "restarts"}.intersection(conditions)):
                raise ValueError(f"'joining' in the cell {name} cannot be combined with '{conflicts[0]}'")
        return Cell(layout, traffic, tuple(one for one in CONDITIONS if one in conditions), arguments)

    @property
    def name(self) -> str:
        return "+".join([self.layout, self.traffic, *self.conditions])

    @property
    def can_pin(self) -> bool:
        """The prefix of `rising` is too hot for one engine, and an engine that joins would get no prefix."""
        return self.traffic != "rising" and not self.has("joining")

    @property
    def is_replicated(self) -> bool:
        return self.has("two-gateways") or self.has("restarts")

    def can_run(self, caller: str) -> bool:
        """Callers have a single process of KVAtlas, and an outside scheduler gets its engines only at its start."""
        return not self.is_replicated and not (caller == "scheduler" and self.has("joining"))

    def has(self, condition: str) -> bool:
        assert condition in CONDITIONS, condition
        return condition in self.conditions
