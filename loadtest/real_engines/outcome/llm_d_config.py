"""The configuration of llm-d's router for each row, with the settings of llm-d's guides."""

from dataclasses import dataclass
from pathlib import Path

from loadtest.real_engines.outcome.cores import CORES
from loadtest.real_engines.outcome.ranks import EVENTS_PORT, HTTP_PORT, PREFILL_TOKEN_SECONDS, REPLAY_PORT, Rank
from loadtest.real_engines.outcome.results import Run
from loadtest.real_engines.releases.play_layout import MODEL
from loadtest.real_engines.releases.recordings import Json

PRECISE_PRODUCER = "precise-prefix-cache-producer"
PRECISE_CALLERS = ["llm-d-precise", "llm-d-redis"]
# An engine takes one for its events, and one for a speculation. With llm-d's default of 10, the entries of a system
# prompt displace each other, and an engine that loses its entry matches no chat.
ENTRIES_PER_BLOCK = 4 * CORES
# Ports are fixed, because each run has a network of its own.
RENDERER = "127.0.0.1:8100"
REDIS = "127.0.0.1:6379"
# Of Redis, for `crossReplica`. The index of `llm-d-redis` has database 0.
LOAD_DATABASE = 1


@dataclass(frozen=True)
class Configuration:
    run: Run
    endpoints_file: Path
    block_tokens: int
    scorers: list[str]

    def document(self) -> Json:
        # llm-d adds this filter to every profile. By default, it drops an engine that has missed four scrapes.
        detector = plugin("utilization-detector", metricsStalenessThreshold=f"{4 * scrape_interval_ms(self.run)}ms")
        plugins = [plugin("file-discovery", path=str(self.endpoints_file)), detector, *self._prefix_producers()]
        data_layer: Json = {"discovery": {"endpoints": {"pluginRef": "file-discovery"}}}
        if self._is_precise:
            source = {"pluginRef": "endpoint-notification-source", "extractors": [{"pluginRef": PRECISE_PRODUCER}]}
            data_layer["sources"] = [source]
        if self.run.cell.shares_load:
            # The defaults that are times, on the run's clock.
            plugins.append(
                plugin("redis-syncer", address=REDIS, db=LOAD_DATABASE, stateTTL=f"{2 * self.run.slowdown}s")
            )
            interval = f"{200 * self.run.slowdown}ms"
            data_layer["crossReplica"] = {"syncerPluginRef": "redis-syncer", "syncInterval": interval}

        if self.run.cell.has("chart-profile"):
            schedulers, profiles = self._chart_profile()
        elif self.run.cell.has("disaggregated"):
            schedulers, profiles = self._disaggregated_profiles()
        else:
            schedulers, profiles = self._guide_profile()

        return {
            "apiVersion": "llm-d.ai/v1",
            "kind": "EndpointPickerConfig",
            "plugins": plugins + schedulers,
            "dataLayer": data_layer,
            "schedulingProfiles": [{"name": name, "plugins": steps} for name, steps in profiles.items()],
        }

    @property
    def _is_precise(self) -> bool:
        return self.run.routing in PRECISE_CALLERS

    def _consumer(self, kind: str, **parameters: object) -> Json:
        """A plugin that reads the matches."""
        if self._is_precise:
            parameters["prefixMatchInfoProducerName"] = PRECISE_PRODUCER
        return plugin(kind, **parameters)

    def _prefix_producers(self) -> list[Json]:
        match self.run.routing:
            case "llm-d-estimates":
                return [plugin("approx-prefix-cache-producer")]
            case "llm-d-kvatlas":
                return [self._kvatlas_producer()]

        tokens = plugin("token-producer", modelName=MODEL, vllm={"url": f"http://{RENDERER}"})
        return [tokens, plugin("endpoint-notification-source"), self._precise_producer()]

    def _kvatlas_producer(self) -> Json:
        timeout = {} if self.run.slowdown == 1 else {"timeout": f"{500 * self.run.slowdown}ms"}
        return plugin("kvatlas-prefix-cache-producer", scorers=self.scorers, insecure=True, **timeout)

    def _precise_producer(self) -> Json:
        index: Json = {"enableMetrics": True}
        ports = {"socketPort": EVENTS_PORT}
        if self.run.routing == "llm-d-redis":
            # Redis keeps the index over a restart, so the router needs no replay.
            index["redisConfig"] = {"address": f"redis://{REDIS}"}
        else:
            index["inMemoryConfig"] = {"podCacheSize": ENTRIES_PER_BLOCK}
            ports["replaySocketPort"] = REPLAY_PORT

        return plugin(
            PRECISE_PRODUCER,
            tokenProcessorConfig={"blockSizeTokens": self.block_tokens, "hashAlgorithm": "xxh64"},
            speculativeIndexing=True,
            speculativeTTL=f"{2 * self.run.slowdown}s",
            indexerConfig={"kvBlockIndexConfig": index},
            kvEventsConfig={"topicFilter": "kv@", "concurrency": 8, "discoverPods": True, "podDiscoveryConfig": ports},
        )

    def _guide_profile(self) -> tuple[list[Json], dict[str, list[Json]]]:
        # The filter only compares two estimates of time with each other, so it can keep the run's clock.
        throughput = round(1 / PREFILL_TOKEN_SECONDS)
        affinity = self._consumer("prefix-cache-affinity-filter", peakPrefillThroughput=throughput)
        steps = [affinity, plugin("token-load-scorer")]
        return [self._consumer("inflight-load-producer"), *steps], {"default": list(map(reference, steps))}

    def _chart_profile(self) -> tuple[list[Json], dict[str, list[Json]]]:
        scorers = [(plugin("queue-scorer"), 2), (plugin("kv-cache-utilization-scorer"), 2)]
        scorers.append((self._consumer("prefix-cache-scorer"), 3))
        steps = [reference(scorer) | {"weight": weight} for scorer, weight in scorers]
        return [scorer for scorer, _ in scorers], {"default": steps}

    def _disaggregated_profiles(self) -> tuple[list[Json], dict[str, list[Json]]]:
        """The guide disaggregates always. This decider, from llm-d's sample, does so unless the prompt is cached."""
        decider = self._consumer("prefix-based-pd-decider", nonCachedTokens=16)
        handler = plugin("disagg-profile-handler", deciders={"prefill": decider["type"]})

        plugins, profiles = self._guide_profile()
        prefill_filter = plugin("prefill-filter")
        decode_steps = [plugin("decode-filter"), plugin("active-request-scorer")]
        return [*plugins, prefill_filter, *decode_steps, decider, handler], {
            "prefill": [reference(prefill_filter), *profiles["default"]],
            "decode": list(map(reference, decode_steps)),
        }


def scrape_interval_ms(run: Run) -> int:
    """llm-d's default of 50 ms takes much of a run's CPU time, and only the chart's profile scores by the metrics."""
    return (50 if run.cell.has("chart-profile") else 250) * run.slowdown


def endpoints(ranks: list[Rank], prefill_ranks: list[Rank]) -> Json:
    """The file of `file-discovery`."""
    return {
        "endpoints": [
            {
                "name": f"engine-{number}",
                "address": rank.host,
                "port": str(HTTP_PORT),
                "labels": {"llm-d.ai/role": "prefill" if rank in prefill_ranks else "decode"},
            }
            for number, rank in enumerate(ranks, start=1)
        ]
    }


def plugin(kind: str, **parameters: object) -> Json:
    return {"type": kind, "parameters": parameters} if parameters else {"type": kind}


def reference(plugin: Json) -> Json:
    return {"pluginRef": plugin["type"]}
