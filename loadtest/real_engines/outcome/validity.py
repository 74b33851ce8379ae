"""Checks that a run has measured what its cell says."""

from collections.abc import Iterator

from loadtest.real_engines.outcome.cells import FIRST_RANKS
from loadtest.real_engines.outcome.results import Result, Run

EVICTED_SHARE_MIN = 0.5
SHARE_AFTER_RESTARTS_MIN = 0.1
# Of the requests, before engines join and after that.
SHARE_AROUND_JOIN_MIN = 0.05
JOIN_DELAY_SECONDS_MAX = 3
ROUTER_DELAY_SECONDS_MAX = 1
# Of the requests, with `engine-tokens`.
RENDERED_SHARE_MIN = 0.9


def flaws(run: Run) -> Iterator[str]:
    result = run.result()
    if not result:
        yield "did not finish"
        return

    if result.has_lagged:
        lags = f"{result.mean_lag_seconds:.3f} s on average and {result.longest_lag_seconds:.1f} s at most"
        yield f"lacked CPU time, and lagged by {lags}"

    served = sum(rank.requests - rank.transferred_requests for rank in result.ranks)
    if result.failed_requests:
        # In an outage, they are what the cell measures.
        if not run.has_outage:
            yield f"{len(result.failed_requests)} requests failed. {result.failed_requests[0]}"
    elif served != result.requests:
        yield f"{result.requests} requests were sent, but the engines served {served}"

    if result.warnings and not run.has_outage:
        yield f"the example logged {len(result.warnings)} warnings. {result.warnings[0]}"

    if run.cell.has("joining"):
        yield from join_flaws(run, result)
    if run.kvatlas:
        yield from index_flaws(run, result)
    if run.is_real_time:
        yield from idle_conditions(run, result)
    if run.has_llm_d:
        yield from llm_d_flaws(run, result)
    if run.has_outage:
        yield from outage_flaws(run, result)


def join_flaws(run: Run, result: Result) -> Iterator[str]:
    join = result.join
    assert join, "a finished run has waited for the join"
    first_ranks, joining_ranks = result.ranks[:FIRST_RANKS], result.ranks[FIRST_RANKS:]

    if not all(rank.first_cached_tokens for rank in first_ranks if rank.requests):
        yield "one of the first engines did not hold the system prompt"
    if any(rank.first_cached_tokens for rank in joining_ranks):
        yield "an engine did not join cold"

    if join.premature_requests:
        yield f"{join.premature_requests} requests reached engines that had not joined"
    if min(join.requests_before, result.requests - join.requests_before) < SHARE_AROUND_JOIN_MIN * result.requests:
        yield f"the engines joined after {join.requests_before} of {result.requests} requests"
    if join.delay_seconds > JOIN_DELAY_SECONDS_MAX:
        yield f"the engines took {join.delay_seconds:.1f} s to join"

    # A caller that leaves the new engines idle is valid, and is judged by its response time.
    if not run.has_caller and not any(rank.requests for rank in joining_ranks):
        yield "the engines that joined served no request"


def index_flaws(run: Run, result: Result) -> Iterator[str]:
    """A trust that falls under traffic is the program's doing, and counts through the computed tokens."""
    expected = len(result.ranks) if run.has_events else 0
    trusts = result.trusts_at_start if run.cell.has("no-scorer") else result.trusts_at_end
    if len(trusts) != expected:
        yield f"the index has events of {len(trusts)} ranks instead of {expected}"

    if run.cell.has("warm"):
        if "exact" in result.trusts_at_start:
            yield "KVAtlas got all events of a warm engine"
    elif any(trust != "exact" for trust in result.trusts_at_start):
        yield "KVAtlas missed events of a cold engine"


def llm_d_flaws(run: Run, result: Result) -> Iterator[str]:
    """A mistake in the set-up of llm-d's own index would look like a win."""
    cell, routers = run.cell, result.routers
    if routers.missed_probes:
        yield f"the index had no hit for {routers.missed_probes} prompts that an engine had just computed"
    if routers.failed_calls and not cell.outage:
        yield f"{routers.failed_calls} calls of the renderer or the scorer failed"

    if min(routers.requests) < SHARE_AFTER_RESTARTS_MIN * result.requests:
        yield f"a router got only {min(routers.requests)} of {result.requests} requests"
    if routers.start_delay_seconds > ROUTER_DELAY_SECONDS_MAX:
        yield f"the new router was {routers.start_delay_seconds:.1f} s late"
    if cell.has("expired-replay") and not any(rank.expired_messages for rank in result.ranks):
        yield "the replays lost no message"

    if cell.has("disaggregated") and not any(rank.transferred_requests for rank in result.ranks):
        yield "no request was disaggregated"
    if cell.shares_load and routers.sharing_routers != 2:
        yield f"{routers.sharing_routers} of two routers shared their load"

    rendered = sum(rank.rendered_prompts for rank in result.ranks)
    if run.kvatlas and cell.has("engine-tokens") and rendered < RENDERED_SHARE_MIN * result.requests:
        yield f"the engines tokenized only {rendered} of {result.requests} prompts for the scorer"
    if run.kvatlas and cell.has("slow-tokens") and not rendered:
        yield "the scorer asked no engine for tokens"
    if routers.event_matches and not cell.can_follow_events:
        yield f"{routers.event_matches} requests had a match from KV events"


def outage_flaws(run: Run, result: Result) -> Iterator[str]:
    cell, outage = run.cell, result.outage
    if outage.requests < SHARE_AFTER_RESTARTS_MIN * result.requests:
        yield f"only {outage.requests} requests were sent during the outage"
    if cell.has("no-scorer") and not outage.later_turns:
        yield "no conversation went on during the outage"

    if cell.has("no-majority"):
        expected = ["stale", "stale"]
    else:
        expected = [] if cell.loses_all_scorers or cell.has("no-scorer") else ["live"]
    if outage.scorer_states != expected:
        yield f"the scorers that answered during the outage were {outage.scorer_states} instead of {expected}"


def idle_conditions(run: Run, result: Result) -> Iterator[str]:
    cell, ranks = run.cell, result.ranks
    evicted = sum(rank.evicted_blocks for rank in ranks)
    if cell.has("overflow") and evicted < EVICTED_SHARE_MIN * result.cache_blocks:
        yield f"the caches evicted only {evicted} of {result.cache_blocks} blocks"
    if cell.traffic == "pictures" and not any(rank.picture_blocks for rank in ranks):
        yield "no block's hash covered a picture"
    if cell.has("cpu-tier") and not any(rank.tier_hit_tokens for rank in ranks):
        yield "the CPU tiers had no hit"
    if cell.has("ranks") and not all(any(rank.requests for rank in ranks[number::2]) for number in (0, 1)):
        yield "only one rank of each engine served requests"
    if cell.has("second-scheduler") and not 0 < result.second_scheduler_requests < result.requests:
        yield "one scheduler sent all requests"
    if cell.has("two-copies") and run.has_caller and sum(map(bool, result.requests_by_copy)) != 2:
        yield "one copy of the caller sent all requests"
    if cell.has("restarts") and result.requests_after_restarts[-1] < SHARE_AFTER_RESTARTS_MIN * result.requests:
        yield f"only {result.requests_after_restarts[-1]} requests followed the last restart"
