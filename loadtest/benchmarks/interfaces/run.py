"""Measures the cells. Each interface has new processes, so that all get the same prompts with a cold token cache."""

import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import groupby, product
from os.path import commonprefix

from loadtest.benchmarks.interfaces import http_callers, subjects
from loadtest.benchmarks.interfaces.plan import Cell, Settings
from loadtest.benchmarks.interfaces.publishers import BLOCK_TOKENS, Holding, publish_to_dynamo, publish_to_kvatlas
from loadtest.benchmarks.interfaces.servers import Launcher, Started
from loadtest.benchmarks.interfaces.timing import CpuClock, Figure, Refusal, Subject, measure
from loadtest.benchmarks.interfaces.tools import Tools
from loadtest.benchmarks.interfaces.workload import Prompt, Workload
from loadtest.harness.processes import FreePorts, wait_for


@dataclass(frozen=True)
class Row:
    cell: Cell
    # By `kvatlas`, `baseline`, `empty`, and `dynamo` or `vllm`.
    figures: dict[str, Figure]

    @property
    def rival(self) -> Figure | None:
        return self.figures.get(self.cell.rival or "")


class Run:
    def __init__(self, settings: Settings, tools: Tools) -> None:
        self._settings = settings
        self._tools = tools
        self._ports = FreePorts()
        self._began = time.monotonic()
        self._workloads: dict[str, Workload] = {}

    def measure(self, cells: list[Cell]) -> list[Row]:
        self._workloads = {name: Workload(name, self._settings.seed) for name in {cell.input for cell in cells}}
        rendered = {cell.model for cell in cells if cell.rival == "vllm" and "vllm" not in self._settings.without}

        rows = []
        with ExitStack() as cleanup:
            launcher = self._launcher(cleanup)
            # They start side by side, and must all be idle before anything is timed.
            renderers = {model: launcher.vllm(model) for model in rendered}
            engines = launcher.engines()
            by_model = {model: list(group) for model, group in groupby(cells, lambda cell: cell.model)}
            holdings = {model: self._holdings(of_model) for model, of_model in by_model.items()}
            for renderer in renderers.values():
                renderer.wait_until_ready()

            for model, of_model in by_model.items():
                rivals = self._measure_rivals(of_model, holdings[model], renderers.get(model))
                for _, of_interface in groupby(of_model, lambda cell: cell.interface):
                    rows += self._measure_interface(list(of_interface), engines, holdings[model], rivals)
        return rows

    def _holdings(self, cells: list[Cell]) -> dict[str, Holding]:
        """By input. A process of its own makes the tokens, so that no measured one has seen a prompt before."""
        self._log(f"{cells[0].model}: tokenizing the cached prompts")
        holdings = {}
        with ExitStack() as cleanup:
            scorer = self._launcher(cleanup).kvatlas("kvatlas", cells[0].model, "http", [])
            scorer.wait_until_ready()
            connection = http_callers.Connection(scorer.http, cleanup)

            for name in dict.fromkeys(cell.input for cell in cells):
                workload = self._workloads[name]
                prompts = [workload.history, workload.opening, *workload.prompts("next", 1)]
                history, opening, next_turn = (tokenize(connection, prompt) for prompt in prompts)
                shared, continued = (len(commonprefix([history, other])) for other in (opening, next_turn))
                holdings[name] = Holding(history, shared, continued)
        return holdings

    def _measure_rivals(
        self, cells: list[Cell], holdings: dict[str, Holding], renderer: Started | None
    ) -> dict[tuple[str, str], Figure]:
        """By input and turn. All interfaces are compared with the same figure."""
        self._log(f"{cells[0].model}: Dynamo and vLLM")
        with ExitStack() as cleanup:
            rivals: dict[str | None, Subject] = {}
            if renderer:
                cleanup.callback(renderer.server.stop)
                render = http_callers.render_in_vllm(renderer.http, cleanup)
                rivals["vllm"] = Subject(render, renderer.wait_until_ready())
            if "dynamo" not in self._settings.without and any(cell.rival == "dynamo" for cell in cells):
                rivals["dynamo"] = self._start_dynamo(list(holdings.values()), cleanup)
            if rivals:
                CpuClock.learn_idle_use([rival.server for rival in rivals.values()])

            figures = {}
            for cell in cells:
                if cell.rival in rivals and (cell.input, cell.turn) not in figures:
                    figure = measure(rivals[cell.rival], self._workloads[cell.input], cell.turn, self._settings)
                    figure.check(holdings[cell.input].expected_match(cell.turn), [])
                    figures[cell.input, cell.turn] = figure
            return figures

    def _start_dynamo(self, holdings: list[Holding], cleanup: ExitStack) -> Subject:
        indexer = self._launcher(cleanup).dynamo()
        clock = indexer.wait_until_ready()
        query = http_callers.query_dynamo(indexer.http, cleanup)

        publish_to_dynamo(indexer.http, self._settings.engines, holdings, self._ports, cleanup)
        wait_until_indexed(Subject(query, clock), holdings)
        return Subject(query, clock)

    def _measure_interface(
        self, cells: list[Cell], engines: list[str], holdings: dict[str, Holding], rivals: dict[tuple[str, str], Figure]
    ) -> list[Row]:
        self._log(f"{cells[0].model}: {cells[0].interface}")
        rows = []
        with ExitStack() as cleanup:
            sides = self._start_sides(cells[0], engines, list(holdings.values()), cleanup)
            for cell in cells:
                workload = self._workloads[cell.input]
                figures = {name: measure(side, workload, cell.turn, self._settings) for name, side in sides.items()}
                if cell.rival and (rival := rivals.get((cell.input, cell.turn))):
                    figures[cell.rival] = rival
                rows.append(Row(cell, figures))

            for row, name in product(rows, self._settings.programs):
                sides[name].complete_later(row.figures[name].answers)
                lengths = [answer.prompt_tokens for answer in row.rival.answers] if row.rival else []
                row.figures[name].check(holdings[row.cell.input].expected_match(row.cell.turn), lengths)
        return rows

    def _start_sides(
        self, cell: Cell, engines: list[str], holdings: list[Holding], cleanup: ExitStack
    ) -> dict[str, Subject]:
        launcher = self._launcher(cleanup)
        started = {
            name: launcher.kvatlas(name, cell.model, cell.interface, engines) for name in self._settings.programs
        }

        sides = {}
        for name, kvatlas in started.items():
            scorer = Subject(http_callers.score(kvatlas.http, cleanup), kvatlas.wait_until_ready())
            publish_to_kvatlas(kvatlas.events, engines, holdings, cleanup)
            wait_until_indexed(scorer, holdings)
            sides[name] = subjects.of_kvatlas(cell.interface, kvatlas, engines, launcher, self._tools)
        if "empty" not in self._settings.without:
            sides["empty"] = subjects.of_empty_server(cell.interface, launcher.empty(), engines, launcher, self._tools)

        CpuClock.learn_idle_use([clock for side in sides.values() for clock in side.clocks])
        return sides

    def _launcher(self, cleanup: ExitStack) -> Launcher:
        return Launcher(self._settings, self._tools, self._ports, cleanup)

    def _log(self, step: str) -> None:
        print(f"{time.monotonic() - self._began:4.0f} s  {step}", file=sys.stderr, flush=True)


def tokenize(connection: http_callers.Connection, prompt: Prompt) -> list[int]:
    """Empty for a prompt that KVAtlas refuses. Its cells then show the refusal."""
    if prompt.token_ids:
        return prompt.token_ids
    try:
        _, scores = connection.post("/v1/score", b'{"include_token_ids":true,"chat":%b}' % prompt.encoded)
    except Refusal:
        return []
    return list(scores["token_ids"])


def wait_until_indexed(index: Subject, holdings: list[Holding]) -> None:
    def has_history(holding: Holding) -> bool:
        try:
            answer = index.call(Prompt({"prompt": holding.history}))
        except Refusal:
            return False
        return (answer.matched_tokens or 0) > len(holding.history) - BLOCK_TOKENS

    for holding in holdings:
        if holding.history:
            wait_for("the engines' blocks in the index", partial(has_history, holding), pause=0.05)
