"""The chart's rules and panels, as Prometheus reads them."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FILES = ROOT / "deploy/chart/files"

JOB = "kvatlas"


def with_selector(name: str) -> str:
    return (FILES / name).read_text().replace("OURS", f'job="{JOB}"')


def rule_file(*, is_fast: bool) -> str:
    """In a fast file each minute of a range or of `for` lasts a second. Summaries are left out."""
    rules = re.sub(r"^  summary: .*\n", "", with_selector("alerts.yaml"), flags=re.MULTILINE)
    if is_fast:
        rules = re.sub(r"(\[|for: )(\d+)m", r"\1\2s", rules)
    return "groups:\n- name: kvatlas\n  rules:\n" + textwrap.indent(rules, "  ")


def panel_queries() -> dict[str, str]:
    """The query of each panel, by its title."""
    panels = with_selector("panels.yaml").replace("$__rate_interval", "5s")
    pattern = r"^- title: (.*?)\n.*?^  expr: (?:>-\n)?(.*?)\n  legend:"
    return dict(re.findall(pattern, panels, flags=re.MULTILINE | re.DOTALL))
