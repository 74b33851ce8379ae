"""The chart's rules and panels, as Prometheus reads them."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FILES = ROOT / "deploy/chart/files"

JOB = "kvatlas"


def rule_file(*, is_fast: bool) -> str:
    """In a fast file each minute of a range or of `for` lasts a second. Summaries are left out."""
    rules = re.sub(r"^ +(annotations|summary):.*\n", "", (FILES / "alerts.yaml").read_text(), flags=re.MULTILINE)
    if is_fast:
        rules = re.sub(r"(\[|for: )(\d+)m", r"\1\2s", rules)
    return rules


def panel_queries() -> dict[str, str]:
    """The query of each panel, by its title."""
    panels = (FILES / "panels.yaml").read_text().replace("$__rate_interval", "5s")
    pattern = r"^- title: (.*?)\n.*?^  expr: (?:>-\n)?(.*?)\n  legend:"
    return dict(re.findall(pattern, panels, flags=re.MULTILINE | re.DOTALL))
