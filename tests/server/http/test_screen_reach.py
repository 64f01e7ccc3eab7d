"""What a screen's link can read over HTTP, compared with what its charts select from the written readings."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise, product
from typing import Any, NamedTuple, get_args
from urllib.parse import urlencode

import pytest

from iotdb_cluster.common.chart_requests import ChartRequest, SummaryRequest
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

HOUR = 3_600_000
DAY = 24 * HOUR
NOW = time.time_ns() // 1_000_000
DENIED = 803
SUMMARIES = {kind.__name__ for kind in get_args(SummaryRequest)}
FIELDS = "flow", "cost"
KEYS = ["plant", "pump"]
ALWAYS = {"from": 0, "to": NOW + 400 * DAY}
# Each pump's attribute `line`. One has no plant, and one a name that needs quoting.
LINES = {
    ("oslo", "p1"): "wet",
    ("oslo", "p2"): "dry",
    ("rome", "p1"): "wet",
    ("rome", "it's"): "dry",
    (None, "p9"): "wet",
}
# No reading is near the start of a recent range, which moves during the tests. One is dated in the future.
TIMES = [NOW - HOUR // 2 - hours * HOUR for hours in (7_000, 200, 100, 50, 30, 20, 10, 5, 4, 3, 1, 0, -72)]
HIGH_TIMES = {TIMES[1], TIMES[7], TIMES[11]}  # at which both fields exceed the limits of the alerts
Device = tuple[str | None, str]


def value_of(device: Device, field: str, at: int) -> float:
    """Return a value that no other reading has."""
    return 10_000 * (at in HIGH_TIMES) + 1_000 * FIELDS.index(field) + 100 * list(LINES).index(device) + TIMES.index(at)


def path_of(device: Device, field: str) -> str:
    return f"root.works.{device[0]}.{device[1].replace(chr(39), '_')}.{field}"


class Shown(NamedTuple):
    """A chart, and what it selects."""

    text: str
    field: str
    devices: list[Device]
    start: int
    end: int

    def readings(self) -> set[tuple[int, Device, float]]:
        times = [at for at in TIMES if self.start <= at < self.end]
        return {(at, device, value_of(device, self.field, at)) for device in self.devices for at in times}


def chart_of(table: str, field: str, *filters: tuple[str, str | None], **options: object) -> str:
    where = [("where", json.dumps(pair)) for pair in filters]
    return urlencode([("database", "works"), ("table", table), ("field", field), *where, *options.items()])


def table_charts(table: str) -> list[Shown]:
    oslo, rome = ([device for device in LINES if device[0] == plant] for plant in ("oslo", "rome"))
    fixed = {"from": NOW - 101 * HOUR, "to": NOW - 20 * HOUR}
    return [
        Shown(chart_of(table, "flow", ("plant", "oslo"), last="6h"), "flow", oslo, NOW - 6 * HOUR, NOW),
        Shown(chart_of(table, "cost", ("plant", "rome"), last="7d"), "cost", rome, NOW - 7 * DAY, NOW),
        Shown(chart_of(table, "flow", ("pump", "it's"), **fixed), "flow", rome[1:], *fixed.values()),
        Shown(chart_of(table, "cost", ("plant", None), ("plant", "paris"), all=""), "cost", [(None, "p9")], 0, 2 * NOW),
    ]


WET = [device for device, line in LINES.items() if line == "wet"]
BY_ATTRIBUTE = Shown(chart_of("pumps", "flow", ("line", "wet")), "flow", WET, NOW - DAY, NOW)
TREE_CHARTS = [
    Shown("s=root.works.oslo.*.flow&last=6h", "flow", [("oslo", "p1"), ("oslo", "p2")], NOW - 6 * HOUR, NOW),
    Shown("s=root.works.rome.p1.cost&last=7d", "cost", [("rome", "p1")], NOW - 7 * DAY, NOW),
]


class Link:
    """A shared screen. `ask` returns a response, and `rows` the rows of one that must succeed."""

    def __init__(self, works: Works, *charts: str) -> None:
        self._caller = works.caller
        works.sql(f"CREATE OR REPLACE SCREEN wall CHARTS ({', '.join(map(repr, charts))})")
        self._token = works.sql("SHARE SCREEN wall", "table/v1/query")["values"][0][0].partition("token=")[2]

    def ask(self, charts: str | list[str], kind: str, **members: Any) -> Any:
        body = {"charts": [charts] if isinstance(charts, str) else charts, "request": {"kind": kind, **members}}
        route = f"/console/screen/chart-{'summary' if kind in SUMMARIES else 'rows'}"
        return self._caller.call("POST", route, json.dumps(body), "", Authorization=f"Bearer {self._token}")[1]

    def rows(self, charts: str | list[str], kind: str, **members: Any) -> list[tuple[Any, ...]]:
        response = self.ask(charts, kind, **members)
        assert "code" not in response, response
        times = [response["timestamps"]] if response["timestamps"] else []
        return list(zip(*times, *response["values"], strict=True))


class Works:
    """A node with the same readings in a table, a materialized view, a saved query, the tree and a view of it."""

    def __init__(self, caller: HttpCaller) -> None:
        self.caller = caller
        rows = ", ".join(
            f"({at}, {'NULL' if plant is None else repr(plant)}, '{pump.replace(chr(39), chr(39) * 2)}', '{line}', "
            f"'confidential', {value_of((plant, pump), 'flow', at)}, {value_of((plant, pump), 'cost', at)})"
            for ((plant, pump), line), at in product(LINES.items(), TIMES)
        )
        for device in list(LINES)[:-1]:
            for field in FIELDS:
                tags = "TAGS(unit='l', buyer='confidential') ATTRIBUTES(price='confidential')"
                self.sql(f"CREATE TIMESERIES {path_of(device, field)} WITH DATATYPE=DOUBLE {tags}", "v2/nonQuery")
            points = ", ".join(str((at, *(value_of(device, field, at) for field in FIELDS))) for at in TIMES)
            self.sql(f"INSERT INTO {path_of(device, '')[:-1]}(time, flow, cost) VALUES {points}", "v2/nonQuery")
        for statement in (
            "CREATE DATABASE works",
            "CREATE TABLE pumps (plant TAG, pump TAG, line ATTRIBUTE, buyer ATTRIBUTE, flow DOUBLE, cost DOUBLE)",
            f"INSERT INTO pumps (time, plant, pump, line, buyer, flow, cost) VALUES {rows}",
            "CREATE VIEW saved AS SELECT time, plant, pump, flow, cost FROM pumps",
            "CREATE MATERIALIZED VIEW kept AS SELECT date_bin(1h, time) AS time, plant, pump, max(flow) AS flow, "
            "max(cost) AS cost FROM pumps GROUP BY 1, plant, pump",
            "REFRESH MATERIALIZED VIEW kept",
            "CREATE VIEW tree (plant STRING TAG, pump STRING TAG, flow DOUBLE FIELD, cost DOUBLE FIELD) "
            "AS root.works.**",
            "CREATE TABLE wages (plant TAG, paid DOUBLE)",
            "CREATE ALERT fast ON pumps WHEN flow >= 10000",
            "CREATE ALERT dear ON pumps WHEN cost >= 10000 AND pump <> 'confidential'",
            "CREATE ALERT overpaid ON wages WHEN paid > 1",
            *(f"REFRESH ALERT {name}" for name in ("fast", "dear")),
        ):
            self.sql(statement)

    def sql(self, statement: str, route: str = "table/v1/nonQuery") -> Any:
        response = self.caller.call("POST", f"/rest/{route}", json.dumps({"sql": statement, "database": "works"}))[1]
        assert response.get("code", 200) == 200, (statement, response)
        return response


@pytest.fixture(scope="module")
def works(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Works]:
    with (
        Processes(tmp_path_factory.mktemp("screen_reach") / "cluster", nodes=1) as cluster,
        closing(HttpCaller(cluster.member(1).web_port)) as caller,
    ):
        yield Works(caller)


def windows_of(readings: set[tuple[int, Device, float]], step: int) -> dict[int, tuple[Any, ...]]:
    windows = defaultdict(list)
    for at, _, value in readings:
        windows[at // step * step].append(value)
    return {at: (pytest.approx(sum(own) / len(own)), min(own), max(own), len(own)) for at, own in windows.items()}


def latest_time(before: float) -> int:
    return max(at for at in TIMES if at < before)


@pytest.mark.parametrize("table", ["pumps", "saved"])
def test_each_chart_reads_only_its_own_devices_fields_and_range(works: Works, table: str) -> None:
    charts = [*table_charts(table), *[BY_ATTRIBUTE] * (table == "pumps")]
    link, lines = Link(works, *(chart.text for chart in charts)), {"keys": KEYS}
    for chart in charts:
        text, readings, field = chart.text, chart.readings(), chart.field
        columns = {"fields": [{"name": field, "type": "DOUBLE"}], "tags": KEYS, "labels": KEYS}
        assert link.ask(text, "Columns") == columns
        assert sorted(link.ask(text, "Groups", limit=99, offset=0), key=str) == sorted(
            map(list, chart.devices), key=str
        )
        assert link.rows(text, "GroupCount") == link.rows(text, "ReportingCount", bounds={}) == [(len(chart.devices),)]
        assert link.rows(text, "GroupCount", by="pump") == [(len({pump for _, pump in chart.devices}),)]

        for bounds in ({}, ALWAYS):
            points = link.rows(text, "Points", lines=lines, bounds=bounds)
            assert {(at, (plant, pump), value) for at, plant, pump, value in points} == readings
        for step in (HOUR, 1_000 * DAY):
            windows = link.rows(text, "Windows", lines={"isMean": True}, bounds=ALWAYS, step=step)
            assert {at: tuple(cells) for at, *cells in windows} == windows_of(readings, step)
        _, device, value = min(readings, key=lambda reading: reading[2])
        assert link.rows(text, "TopDevices", bounds={}, count=1, aggregate="min", order="ASC") == [(value, *device)]
        others = {"keys": KEYS, "groups": [device for device in LINES if device not in chart.devices]}
        assert link.rows(text, "Points", lines=others, bounds={}) == []

        # Of the readings before the range, only the last is shown, because it lasts into it.
        for before in (TIMES[1], 3 * NOW):
            at = latest_time(min(max(before, chart.start), chart.end))
            newest = {(0, *device, value_of(device, field, at), at) for device in chart.devices}
            assert set(link.rows(text, "Newest", lines=lines, before=before)) == newest
        seen = link.rows(text, "LastSeen", bounds={"to": TIMES[3]})
        assert set(seen) == {(latest_time(NOW), *device) for device in chart.devices}
        assert link.rows(text, "Extent") == [(TIMES[0 if chart.start == 0 else -1], TIMES[-1])]
        guess = link.ask(text, "Lasting", field=field, device=chart.devices[0], before=0)
        assert guess == {"isLasting": True, "isTypical": True}


def test_views_are_limited_like_tables(works: Works) -> None:
    kept, tree = table_charts("kept")[0], table_charts("tree")[0]
    link = Link(works, kept.text, tree.text)
    points = link.rows(tree.text, "Points", lines={"keys": KEYS}, bounds={})
    assert {(at, (plant, pump), value) for at, plant, pump, value in points} == tree.readings()
    points = link.rows(kept.text, "Points", lines={"keys": KEYS}, bounds={})
    hourly = {(at // HOUR * HOUR, device, value) for at, device, value in kept.readings()}
    certain = {reading for reading in hourly if reading[0] > NOW - 5 * HOUR}  # the oldest may begin before the range
    assert certain <= {(at, (plant, pump), value) for at, plant, pump, value in points} <= hourly


def test_a_chart_of_the_tree_reads_only_its_own_series_and_range(works: Works) -> None:
    link = Link(works, *(chart.text for chart in TREE_CHARTS))
    for chart in TREE_CHARTS:
        text, paths = chart.text, [path_of(device, chart.field) for device in chart.devices]
        listed = link.ask(text, "SeriesPage", pattern=0, limit=99, offset=0)
        assert listed == [{"path": path, "type": "DOUBLE", "unit": "l"} for path in paths]
        assert link.rows(text, "SeriesCount", pattern=0) == [(len(paths),)]
        seen = link.ask(text, "SeriesLastSeen", node=chart.field, bounds={"to": TIMES[3]})
        assert sorted(seen["times"]) == [[path, latest_time(NOW)] for path in paths]
        assert link.rows(text, "Extent") == [(TIMES[-1],)]

        for device, field in product(list(LINES)[:-1], FIELDS):
            path = path_of(device, field)
            measurement = {"node": field, "devices": [path.rpartition(".")[0]]}
            windows = {"bounds": ALWAYS, "step": 1_000 * DAY}
            requests: dict[str, dict[str, Any]] = {
                "SeriesPoints": {"paths": [path], "bounds": {}},
                "SeriesWindows": {"series": [{"path": path, "type": "DOUBLE"}], **windows},
                "MeanWindows": {"measurement": measurement, **windows},
                "TopSeries": {
                    "measurement": measurement,
                    "isUniform": True,
                    "bounds": {},
                    "count": 9,
                    "aggregate": "min",
                    "order": "ASC",
                },
                "SeriesNewest": {"paths": [path], "before": TIMES[1]},
                "SeriesLasting": {"path": path, "isNumber": True, "before": 0},
            }
            if path not in paths:
                assert {link.ask(text, kind, **members)["code"] for kind, members in requests.items()} == {DENIED}
                continue
            readings = {reading for reading in chart.readings() if reading[1] == device}
            assert link.ask(text, "SeriesLasting", **requests.pop("SeriesLasting")).keys() == {"isLasting", "isTypical"}
            points, *both_windows, top, newest = (
                link.rows(text, kind, **members) for kind, members in requests.items()
            )
            assert {(at, device, value) for at, value in points} == readings
            for rows in both_windows:
                assert {at: tuple(cells) for at, *cells in rows if cells[-1]} == windows_of(readings, 1_000 * DAY)
            assert [row[-1] for row in top] == [min(value for *_, value in readings)]
            assert [row[0] for row in newest] == [latest_time(chart.start)]


def test_a_link_reads_the_episodes_of_its_devices_and_their_values_only_for_charted_fields(works: Works) -> None:
    charts = [*table_charts("pumps"), BY_ATTRIBUTE]
    link = Link(works, *(chart.text for chart in charts))
    # The reading in the future ends no episode.
    episodes = [(at, end if end < NOW else None) for at, end in pairwise(TIMES) if at in HIGH_TIMES]
    for selected, (alert, field) in product([*zip(charts), charts[:2], charts], [("fast", "flow"), ("dear", "cost")]):
        texts, named = [chart.text for chart in selected], {"database": "works", "alert": alert}
        overlapping, open_ones = set(), set()
        for device, (at, end) in product(LINES, episodes):
            own = [chart for chart in selected if device in chart.devices]
            in_range = [chart for chart in own if at < chart.end and (end is None or end >= chart.start)]
            for rows, showing in ((overlapping, in_range), (open_ones, own * (end is None))):
                worst = value_of(device, field, at) if any(chart.field == field for chart in showing) else None
                rows.update([(at, *device, end, worst)] * bool(showing))
        assert set(link.rows(texts, "Episodes", **named, limit=99, bounds={})) == overlapping
        assert set(link.rows(texts, "Episodes", **named, limit=99)) == open_ones != set()
        assert link.rows(texts, "OpenEpisodeCount", **named) == [(len(open_ones),)]

    listed = link.ask(charts[0].text, "Alerts", hasStates=True)
    described = [(alert["table_name"], alert["field"], alert["condition"]) for alert in listed]
    assert described == [("dear", None, None), ("fast", "flow", "flow >= 10000")]
    assert "confidential" not in str(link.ask([chart.text for chart in charts], "Alerts", hasStates=True))
    assert link.ask(charts[0].text, "Episodes", database="works", alert="overpaid", limit=9)["code"] == DENIED


def test_a_chart_of_increases_reads_whole_periods_that_overlap_its_range(works: Works) -> None:
    start = TIMES[4] // DAY * DAY
    fixed = {"from": start + 12 * HOUR, "to": start + 13 * HOUR}
    chart = chart_of("pumps", "flow", ("plant", "oslo"), ("pump", "p1"), mode="increase", **fixed)
    link = Link(works, chart)
    values = [(at, value_of(("oslo", "p1"), "flow", at)) for at in TIMES]
    steps = [(at, value - earlier if value >= earlier else value) for (_, earlier), (at, value) in pairwise(values)]
    increase = sum(step for at, step in steps if start < at <= start + DAY)
    for bounds in ({}, {"from": 0, "to": TIMES[4]}):
        assert link.rows(chart, "Increases", lines={}, bounds=bounds, period="day", zone="UTC") == [(start, increase)]
    assert link.ask(chart, "Increases", lines={}, bounds={}, period="hour", zone="UTC")["code"] == DENIED
    assert link.ask(chart, "Points", lines={}, bounds={})["code"] == DENIED


def test_a_link_cannot_name_what_its_chart_does_not_show(works: Works) -> None:
    flow, tree = table_charts("pumps")[0].text, "s=root.works.oslo.**"
    silent, by_line = f"{flow}&mode=silent", f"{flow}&mode=mean&by=line"
    link = Link(works, flow, tree, silent, by_line)
    assert link.ask(by_line, "Groups", by="line", limit=9, offset=0) == [["dry"], ["wet"]]
    refused: list[tuple[str | list[str], str, dict[str, Any]]] = [
        (flow.replace("6h", "7d"), "Points", {"lines": {}, "bounds": {}}),
        (chart_of("pumps", "flow", last="6h"), "GroupCount", {}),
        ([flow, chart_of("pumps", "flow")], "OpenEpisodeCount", {"database": "works", "alert": "fast"}),
        *((flow, "Points", {"lines": {"keys": [name]}, "bounds": {}}) for name in ("cost", "line", "missing")),
        (by_line, "Groups", {"by": "buyer", "limit": 9, "offset": 0}),
        (by_line, "Newest", {"lines": {}, "before": NOW}),
        (flow, "Lasting", {"field": "cost", "device": ["oslo", "p1"], "before": NOW}),
        (flow, "Increases", {"lines": {}, "bounds": {}, "period": "day", "zone": "UTC"}),
        (silent, "Points", {"lines": {}, "bounds": {}}),
        (silent, "Newest", {"lines": {}, "before": NOW}),
        (
            tree,
            "MeanWindows",
            {"measurement": {"node": "flow", "devices": ["root.works.**"]}, "bounds": ALWAYS, "step": DAY},
        ),
    ]
    for charts, kind, members in refused:
        assert link.ask(charts, kind, **members)["code"] == DENIED, (kind, members)

    for path in ("root.works.oslo.p1.flow, works.rome.p1.cost", "root.works.oslo.p1.flow*works.rome.p1.cost", "flow"):
        assert path in link.ask(tree, "SeriesPoints", paths=[path], bounds={})["message"]
    assert link.rows(flow, "Points", lines={"keys": ["pump"], "groups": [["x') OR ('a' = 'a"]]}, bounds={}) == []


def test_no_request_accepts_sql(works: Works) -> None:
    link = Link(works, BY_ATTRIBUTE.text)
    for kind in get_args(ChartRequest):
        assert "unknown field `sql`" in link.ask(BY_ATTRIBUTE.text, kind.__name__, sql="SELECT * FROM wages")["message"]
