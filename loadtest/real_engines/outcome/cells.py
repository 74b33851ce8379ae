"""A cell is a cache layout, a kind of traffic, and the conditions under which the engines serve that traffic."""

from dataclasses import dataclass, field

from loadtest.real_engines.releases.layouts import MODELS
from loadtest.real_engines.releases.recordings import Json

TRAFFIC = ["documents", "chats", "retrieval", "pictures", "reasoning", "agents", "bursts", "rising"]
# One or both of two scorers fail, or two of the store's three nodes.
OUTAGES = ["scorer-killed", "scorer-frozen", "scorers-killed", "scorers-frozen", "no-majority"]
# Only the comparison with llm-d has these.
LLM_D_CONDITIONS = [
    "chart-profile",
    "disaggregated",
    "two-routers",
    "router-restart",
    "late-router",
    "expired-replay",
    "engine-tokens",
    "slow-tokens",
    *OUTAGES,
]
CONDITIONS = [
    "overflow",
    "warm",
    "ranks",
    "cpu-tier",
    "without-events",
    "second-scheduler",
    "two-gateways",
    "restarts",
    "joining",
    "two-copies",
    "no-scorer",
    *LLM_D_CONDITIONS,
]
# A cell has at most one of each list.
EXCLUSIVE_CONDITIONS = [
    ["chart-profile", "disaggregated"],
    ["two-routers", "router-restart", "late-router", *OUTAGES],
    ["engine-tokens", "slow-tokens"],
    ["without-events", "warm"],
    ["without-events", "expired-replay"],
    ["no-scorer", "joining"],
]
EXAMPLES = ["example", "go-example"]
# The ways of calling KVAtlas beside its gateway. `--scheduler` adds the caller `scheduler`.
CALLERS = [*EXAMPLES, "pick", "envoy"]
# The set-ups of llm-d's router. They run only with `--llm-d`.
LLM_D_CALLERS = ["llm-d-estimates", "llm-d-precise", "llm-d-redis", "llm-d-kvatlas"]
# With `joining`, the traffic begins at so many ranks.
FIRST_RANKS = 2

# With the callers that run in each.
DEFAULT_CELLS = {
    "gpt-oss+documents": [],
    "qwen3.5+documents": ["example", "pick", "envoy"],
    "gpt-oss+retrieval": ["example"],
    "qwen3.5+retrieval": [],
    "qwen3.5+reasoning+overflow": [],
    "qwen3+agents": ["example"],
    "deepseek-v4+agents+ranks": [],
    "gpt-oss+documents+cpu-tier": [],
    "qwen3.5+bursts+two-copies": ["example", "pick", "envoy"],
    "qwen3.5+bursts+two-gateways": [],
    "qwen3+rising": ["example"],
    "qwen3+rising+joining": ["example"],
    "qwen3+pictures": EXAMPLES,
    "qwen3+pictures+two-copies": EXAMPLES,
    "qwen3+chats+without-events": EXAMPLES,
    "qwen3+chats+without-events+two-copies": EXAMPLES,
    "qwen3+chats+no-scorer": EXAMPLES,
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
    "estimates": [
        "qwen3+pictures",
        "qwen3+chats+without-events",
        "qwen3+chats+engine-tokens",
        "qwen3+chats+slow-tokens",
        "qwen3+pictures+two-routers",
        "qwen3+chats+without-events+two-routers",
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

        cell = Cell(layout, traffic, tuple(one for one in CONDITIONS if one in conditions), arguments)
        if cell.outage and not cell.can_follow_events:
            raise ValueError(f"'{cell.outage}' in the cell {name} needs KV events and tokens, to show the recovery")
        return cell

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
    def gateway(self) -> str:
        """The routing that the callers are held against."""
        return "no-events" if self.has("without-events") else "events"

    @property
    def needs_engine_tokens(self) -> bool:
        return self.has("engine-tokens") or self.has("slow-tokens")

    @property
    def can_follow_events(self) -> bool:
        """Whether KV events can tell a router where a chat of text is cached."""
        return not (self.has("without-events") or self.has("slow-tokens"))

    @property
    def shares_load(self) -> bool:
        """Whether two routers of llm-d are active, and so have `crossReplica`."""
        return self.has("two-routers") or self.has("late-router")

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
        own_routers = ["ranks", "two-gateways", "restarts", "joining", "two-copies", "no-scorer"]
        return list(filter(self.has, own_routers if is_with_llm_d else LLM_D_CONDITIONS))

    def compared_callers(self) -> list[str]:
        """The rows of the comparison with llm-d."""
        # The suite's renderer knows no pictures, and takes no engine's time.
        lacks_renderer = self.traffic == "pictures" or self.needs_engine_tokens
        precise = [] if self.outage or self.has("without-events") or lacks_renderer else ["llm-d-precise"]
        with_redis = ["llm-d-redis"] if precise and self.has("expired-replay") else []
        own_picker = [] if any(map(self.has, LLM_D_CONDITIONS)) else ["envoy"]
        return ["llm-d-estimates", *precise, *with_redis, "llm-d-kvatlas", *own_picker]

    def can_run(self, caller: str) -> bool:
        """Callers have a single process of KVAtlas, and a reverse proxy gets its engines only at its start."""
        if self.is_replicated or (self.has("joining") and caller in ("go-example", "scheduler")):
            return False
        return not (self.has("no-scorer") and caller in ("pick", "envoy"))

    def has(self, condition: str) -> bool:
        assert condition in CONDITIONS, condition
        return condition in self.conditions
