"""The targets of the fleet benchmark, and the tables that compare measurements with them."""

from __future__ import annotations

from bench.fleet.data import KINDS
from bench.fleet.run import FleetOutcome
from bench.harness.report import print_heading, print_row

HERE, REFERENCE = "here", "VictoriaMetrics"
# measurement: (label, divisor for display, the highest allowed ratio to VictoriaMetrics)
ROWS = {
    "create": ("first tick, which creates the series, s", 1_000, 1),
    "write": ("ingest + flush + compaction, s", 1_000, 0.6),
    "last": ("LAST of all series, ms", 1, 0.1),
    "count": ("count of all series, ms", 1, 0.02),
    "threshold": ("rows above a threshold, ms", 1, 0.25),
    "hourly": ("hourly mean per device, ms", 1, 0.4),
    "top10": ("top 10 devices, ms", 1, 0.3),
    "history": ("one device's history, ms", 1, 1.5),
    "max8": ("maximum of 8 devices per minute, ms", 1, 2.5),
    "bytes": ("bytes per point, schema included", 1, 1),
}
UNTIDY_RATIO_MAX = 2  # per point, to the tidy fleet
TABLE_INGEST_RATIO_MAX, TABLE_QUERY_RATIO_MAX, TABLE_QUERY_EXTRA_MS = 1.2, 1.5, 5
LINE_INGEST_RATIO_MAX = 1  # to VictoriaMetrics
TENFOLD_RATIO_MAX = 15
THREE_NODES_RATIO_MAX = 3.5
MEMORY_MB_MAX, WAIT_MS_MAX, RESTART_S_MAX = 600, 100, 10


def _scale(value: float | None, divisor: float) -> float | None:
    return None if value is None else value / divisor


def _ratio(top: FleetOutcome | None, bottom: FleetOutcome | None, name: str) -> float | None:
    if top is None or bottom is None or name not in top.costs or not bottom.costs.get(name):
        return None
    return top.costs[name] / bottom.costs[name]


class FleetTargets:
    """The comparison of fleet results with their targets. It prints tables and collects the missed targets."""

    def __init__(self) -> None:
        self.missed: list[str] = []
        self._title = ""

    def _heading(self, title: str, *columns: str) -> None:
        self._title = title
        print_heading(title, *columns)

    def _row(
        self, label: str, cells: list[float | None], value: float | None = None, limit: float | None = None
    ) -> None:
        missed = value is not None and limit is not None and value > limit
        if missed:
            self.missed.append(f"{self._title}: {label}")
        print_row(label, *cells, "" if limit is None else limit, missed=missed)

    def servers(self, title: str, outcomes: dict[str, FleetOutcome], *, judged: bool) -> None:
        """Print one fleet on all servers. The ratios to VictoriaMetrics have targets if `judged`."""
        self._heading(title, *outcomes, "ratio", "target" if judged else "")
        rows = ROWS | {f"unflushed {kind}": (f"  before the flush: {kind}, ms", 1, None) for kind in KINDS}
        for name, (label, divisor, target) in (rows | {"memory": ("peak memory, MB", 1, None)}).items():
            ratio = _ratio(outcomes.get(HERE), outcomes.get(REFERENCE), name)
            cells = [_scale(outcome.costs.get(name), divisor) for outcome in outcomes.values()]
            self._row(label, [*cells, ratio], ratio, target if judged else None)

    def untidy(self, tidy: FleetOutcome, untidy: FleetOutcome) -> None:
        self._heading("untidy against tidy", "tidy", "untidy", "ratio per point", "target")
        for name, (label, divisor, _) in ROWS.items():
            ratio = _ratio(untidy, tidy, name)
            if ratio is not None and name != "bytes":
                ratio *= tidy.points / untidy.points
            cells = [_scale(outcome.costs.get(name), divisor) for outcome in (tidy, untidy)]
            self._row(label, [*cells, ratio], ratio, UNTIDY_RATIO_MAX)

    def tables(self, tree: FleetOutcome, table: FleetOutcome) -> None:
        self._heading("table against tree", "tree", "table", "ratio", "target")
        for name, (label, divisor, _) in ROWS.items():
            ratio, limit = _ratio(table, tree, name), TABLE_INGEST_RATIO_MAX if name in ("create", "write") else None
            if name in KINDS and ratio is not None:
                limit = round(TABLE_QUERY_RATIO_MAX + TABLE_QUERY_EXTRA_MS / tree.costs[name], 2)
            cells = [_scale(outcome.costs.get(name), divisor) for outcome in (tree, table)]
            self._row(label, [*cells, ratio], ratio, limit)

    def lines(self, here: FleetOutcome, reference: FleetOutcome) -> None:
        """Print the cost of the same line protocol requests on this server and on VictoriaMetrics."""
        self._heading("line protocol", HERE, REFERENCE, "ratio", "target")
        for name in ("create", "write"):
            label, divisor, _ = ROWS[name]
            ratio = _ratio(here, reference, name)
            cells = [_scale(outcome.costs.get(name), divisor) for outcome in (here, reference)]
            self._row(label, [*cells, ratio], ratio, LINE_INGEST_RATIO_MAX)

    def scaled(self, title: str, base: FleetOutcome, scaled: FleetOutcome, *, nodes: bool) -> None:
        """Print a run with ten times the data, or on three nodes, beside the plain one."""
        self._heading(title, "plain", "this run", "ratio", "target")
        for name, (label, divisor, _) in ROWS.items():
            ratio = _ratio(scaled, base, name)
            limit = THREE_NODES_RATIO_MAX if name in ("create", "write") else None
            cells = [_scale(outcome.costs.get(name), divisor) for outcome in (base, scaled)]
            self._row(label, [*cells, ratio], ratio, limit if nodes else TENFOLD_RATIO_MAX)

    def limits(self, title: str, outcome: FleetOutcome) -> None:
        self._heading(f"{title}: limits", HERE, "target")
        phase = max(outcome.waits_ms, key=outcome.waits_ms.__getitem__, default="no phase")
        for label, value, limit in (
            ("peak memory of a node, MB", outcome.costs.get("memory"), MEMORY_MB_MAX),
            (f"slowest small query ({phase}), ms", outcome.waits_ms.get(phase), WAIT_MS_MAX),
            ("elections while series are created", outcome.costs.get("elections"), 0),
            ("stop, s", outcome.costs.get("stop"), RESTART_S_MAX),
            ("restart until the first result, s", outcome.costs.get("restart"), RESTART_S_MAX),
        ):
            self._row(label, [value], value, limit)
