"""A cell is a cache layout, a kind of traffic, and the conditions under which the engines serve that traffic."""

from dataclasses import dataclass, field

from layouts import MODELS
from recordings import Json

TRAFFIC = ["documents", "chats", "retrieval", "reasoning", "agents", "bursts", "rising"]
# Whether scorers are killed or frozen, and how many of the two.
OUTAGES = ["scorer-killed", "scorer-frozen", "scorers-killed", "scorers-frozen"]
# Only the comparison with llm-d has these.
LLM_D_CONDITIONS = [
    "chart-profile",
    "disaggregated",
    "two-routers",
    "router-restart",
    "late-router",
    "expired-replay",
    *OUTAGES,
]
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
    *LLM_D_CONDITIONS,
]
# A cell has at most one of each list.
EXCLUSIVE_CONDITIONS = [["chart-profile", "disaggregated"], ["two-routers", "router-restart", "late-router", *OUTAGES]]
# The ways of calling KVAtlas beside its gateway. `--scheduler` adds the caller `scheduler`.
CALLERS = ["example", "pick", "envoy"]
# The set-ups of llm-d's router. They run only with `--llm-d`.
LLM_D_CALLERS = ["llm-d-estimates", "llm-d-precise", "llm-d-redis", "llm-d-kvatlas", "llm-d-load"]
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

# The cells of the comparison with llm-d, by the name of their group.
LLM_D_CELLS = {
    "steady": [
        "qwen3+chats",
        "qwen3+agents",
        "qwen3+documents",
        "qwen3+bursts",
        "qwen3+rising",
        "qwen3.5+documents",
        "gpt-oss+retrieval",
        "qwen3+chats+chart-profile",
        "qwen3+documents+chart-profile",
        "qwen3+chats+disaggregated",
        "qwen3+chats+two-routers",
    ],
    "recovery": [
        "qwen3+chats+warm",
        "qwen3+chats+router-restart",
        "qwen3+chats+router-restart+expired-replay",
        "qwen3+chats+late-router+expired-replay",
    ],
    "outages": [
        *(f"qwen3+chats+{outage}" for outage in OUTAGES),
        "qwen3+chats+disaggregated+scorers-killed",
        "qwen3+chats+disaggregated+scorers-frozen",
    ],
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

        for alternatives in EXCLUSIVE_CONDITIONS:
            if len(chosen := [one for one in alternatives if one in conditions]) > 1:
                raise ValueError(f"'{chosen[0]}' in the cell {name} cannot be combined with '{chosen[1]}'")
        if "expired-replay" in conditions and not {"router-restart", "late-router"}.intersection(conditions):
            raise ValueError(f"'expired-replay' in the cell {name} needs 'router-restart' or 'late-router'")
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
        return self.has("two-gateways") or self.has("restarts") or bool(self.outage)

    @property
    def outage(self) -> str | None:
        return next(filter(self.has, OUTAGES), None)

    @property
    def loses_all_scorers(self) -> bool:
        return self.has("scorers-killed") or self.has("scorers-frozen")

    @property
    def starts_router(self) -> bool:
        """Whether a router of llm-d starts under traffic."""
        return self.has("router-restart") or self.has("late-router")

    @property
    def has_old_blocks(self) -> bool:
        """Whether a router of llm-d starts when the engines hold blocks that their replay does not reach."""
        return self.has("warm") or self.has("expired-replay")

    def unsupported_conditions(self, is_with_llm_d: bool) -> list[str]:
        """llm-d cannot choose among the ranks of one port. The other conditions concern KVAtlas's own routers."""
        own_routers = ["ranks", "two-gateways", "restarts", "joining", "two-copies"]
        return list(filter(self.has, own_routers if is_with_llm_d else LLM_D_CONDITIONS))

    def compared_callers(self) -> list[str]:
        """The rows of the comparison with llm-d."""
        if self.outage:
            return ["llm-d-kvatlas", "llm-d-load"] if self.loses_all_scorers else ["llm-d-kvatlas"]

        with_redis = ["llm-d-redis"] if self.has("expired-replay") else []
        own_picker = [] if any(map(self.has, LLM_D_CONDITIONS)) else ["envoy"]
        return ["llm-d-estimates", "llm-d-precise", *with_redis, "llm-d-kvatlas", *own_picker]

    def can_run(self, caller: str) -> bool:
        """Callers have a single process of KVAtlas, and an outside scheduler gets its engines only at its start."""
        return not self.is_replicated and not (caller == "scheduler" and self.has("joining"))

    def has(self, condition: str) -> bool:
        assert condition in CONDITIONS, condition
        return condition in self.conditions
