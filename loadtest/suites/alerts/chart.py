"""The chart's rules, panels and settings, as Prometheus and KVAtlas read them."""

import re
import subprocess
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy/chart"
FILES = CHART / "files"

JOB = "kvatlas"
NAMESPACE = "default"
RELEASE = "q"
INDEX_SERVICE = "size=replicated,frontEnd=none"


@dataclass
class Release:
    """What a chart renders with these values."""

    values: str
    chart: Path = CHART

    def rules(self) -> str:
        objects = self.render("monitoring.yaml").split("\n---\n")
        rule_object = next(text for text in objects if "kind: PrometheusRule" in text)
        return textwrap.dedent(rule_object.split("\nspec:\n")[1]) + "\n"

    def scrape_interval(self) -> str:
        return str(re.findall(r"^ +interval: (.*)", self.render("monitoring.yaml"), flags=re.MULTILINE)[0])

    def configuration(self) -> str:
        return textwrap.dedent(self.render("config.yaml").split("  config.yaml: |\n")[1])

    def render(self, template: str) -> str:
        command = ["helm", "template", RELEASE, str(self.chart), f"--namespace={NAMESPACE}"]
        command += [
            f"--show-only=templates/{template}",
            "--set=image.repository=kvatlas,modelServers.matchLabels.app=engine",
        ]
        command += ["--set=monitoring.enabled=true,access.enabled=false", f"--set={self.values}"]
        return subprocess.check_output(command, text=True)


def rule_file(*, is_fast: bool) -> str:
    """In a fast file each minute of a range, an offset or `for` lasts a second."""
    rules = (FILES / "alerts.yaml").read_text()
    if is_fast:
        rules = re.sub(r"(\[|offset |for: )(\d+)m", r"\1\2s", rules)
    return rules


def panel_queries() -> dict[str, str]:
    """The query of each panel, by its title."""
    panels = (FILES / "panels.yaml").read_text().replace("$__rate_interval", "5s")
    pattern = r"^- title: (.*?)\n.*?^  expr: (?:>-\n)?(.*?)\n  legend:"
    return dict(re.findall(pattern, panels, flags=re.MULTILINE | re.DOTALL))
