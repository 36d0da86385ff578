"""Write the tables of `docs/reference/metrics.md` from the metrics that a node exports: `make docs` runs it."""

from __future__ import annotations

import ast
import enum
import inspect
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families

from adpsgd_node.core.exchange.frame import DeclineReason, Outcome, ReconcileEnd
from adpsgd_node.core.exchange.quarantine import OffenceKind
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.telemetry.metrics import FetchOutcome, Metrics, PacketFault
from adpsgd_node.telemetry.node_state import Problem

__all__ = ["PAGE", "families", "with_tables"]

PAGE = Path(__file__).parents[2] / "docs/reference/metrics.md"

END = "<!-- end -->"

EXPLAINED: dict[tuple[str, str], type[enum.Enum]] = {
    ("adpsgd_problem", "kind"): Problem,
    ("adpsgd_exchanges_total", "outcome"): Outcome,
    ("adpsgd_declines_total", "reason"): DeclineReason,
    ("adpsgd_settles_total", "outcome"): ReconcileEnd,
    ("adpsgd_quarantines_total", "reason"): OffenceKind,
    ("adpsgd_fetches_total", "outcome"): FetchOutcome,
    ("adpsgd_rejected_packets_total", "reason"): PacketFault,
}
"""Labels whose values need an explanation: it stands in the source, below each member of these enums."""


def with_tables(text: str) -> str:
    """Return the page with current tables between its marks. Raises `ValueError` where a mark or text is missing."""
    for name, rows in {"metrics": _metrics(), "labels": _values()}.items():
        mark = f"<!-- {name} -->\n"
        above, begun, rest = text.partition(mark)
        _, ended, below = rest.partition(END)
        if not (begun and ended):
            raise ValueError(f"{PAGE.name} has no place for its {name}: write {mark}{END}")
        text = "".join([above, mark, *rows, END, below])
    return text


def families(metrics: Metrics) -> dict[str, Metric]:
    """Return what is exported under this project's own names; a counter has the name of its samples."""
    found = {}
    for family in text_string_to_metric_families(metrics.render().decode()):
        if family.name.startswith("adpsgd_"):
            found[f"{family.name}_total" if family.type == "counter" else family.name] = family
    return found


def _metrics() -> Iterator[str]:
    metrics = Metrics(version="1")
    metrics.logged([Logged("loss", 0.5, 1)])  # these two are exported only while they have a value
    metrics.members_lost(["n1"])
    yield "| name and labels | type | meaning |\n|---|---|---|\n"
    for name, family in sorted(families(metrics).items()):
        if not name.startswith("adpsgd_process_"):  # those of every Prometheus client; the page names them together
            labels = sorted({label for sample in family.samples for label in sample.labels} - {"le"})
            yield _row(f"`{_selector(name, labels)}`", family.type, family.documentation)


def _values() -> Iterator[str]:
    for (name, label), kind in EXPLAINED.items():
        yield f"\n| `{_selector(name, [label])}` | meaning |\n|---|---|\n"
        texts = _texts(kind)
        for member in kind:
            if member.name not in texts:
                raise ValueError(f"{kind.__name__}.{member.name} has no text: write below it what it means")
            value = member.value if isinstance(member.value, str) else member.name.lower()
            yield _row(f"`{value}`", texts[member.name])


def _selector(name: str, labels: list[str]) -> str:
    return f"{name}{{{','.join(labels)}}}" if labels else name


def _texts(kind: type[enum.Enum]) -> dict[str, str]:
    """Return the text below each member of an enum, read from the source: Python does not keep it."""
    (definition,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(definition, ast.ClassDef)
    texts = {}
    for member, below in itertools.pairwise(definition.body):
        match member, below:
            case ast.Assign(targets=[ast.Name(name)]), ast.Expr(ast.Constant(str(text))):
                texts[name] = re.sub(r"\s+", " ", text)
    return texts


def _row(*cells: str) -> str:
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |\n"


if __name__ == "__main__":
    PAGE.write_text(with_tables(PAGE.read_text()))
