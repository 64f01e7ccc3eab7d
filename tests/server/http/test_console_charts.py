"""Browser tests of browsing and charting tables and fleets, on one node with nanosecond timestamps."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest

from tests.support.browser import (
    MARKUP,
    NEEDS_CHROMIUM,
    console_tab,
    expect_texts,
    log_in,
    saved_csv,
    search_field,
    start_page,
    zoom,
)
from tests.support.commands import run_nodetool
from tests.support.http_calls import HttpCaller
from tests.support.mqtt_packets import Link, connect, publish
from tests.support.processes import Processes
from tests.support.write_interfaces import reserved_port

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]

DEVICES, SILENT = 5_000, (17, 4_711)  # the silent ones send only at the first tick
START_NS, TICK_NS, TICKS = 1_700_006_400 * 10**9, 3_600 * 10**9, 3  # hourly from 2023-11-15T00:00:00Z
REGIONS = ("eu", "us")
ODD_TABLE = '"o""d <b>.d"'


def speed(device: int, tick: int) -> float:
    return device * 7_919 % 5_003 + tick / 4


def senders(tick: int) -> list[int]:
    return [device for device in range(DEVICES) if tick == 0 or device not in SILENT]


def post(port: int, path: str, **body: Any) -> None:
    with closing(HttpCaller(port)) as caller:
        response = caller.call("POST", path, json.dumps(body))[1]
    assert response["code"] == 200, response


def write_lines(port: int, database: str, lines: Iterable[str]) -> int:
    with closing(HttpCaller(port)) as caller:
        return caller.call("POST", f"/write?db={database}", "\n".join(lines))[0]


def execute(port: int, *statements: str) -> None:
    for sql in statements:
        post(port, "/rest/table/v1/nonQuery", sql=sql, database="depot")


@pytest.fixture(scope="module")
def mqtt_port() -> Iterator[int]:
    with reserved_port() as reserved:
        yield reserved


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, mqtt_port: int) -> Iterator[Processes]:
    keys = {"timestamp_precision": "ns", "enable_mqtt_service": "true", "mqtt_port": mqtt_port}
    with Processes(tmp_path_factory.mktemp("node"), nodes=1, **keys) as processes:
        yield processes


@pytest.fixture(scope="module")
def port(node: Processes) -> int:
    """Write the same fleet to the table depot.trucks and to root.fleet, and return the web port."""
    web_port = int(node.member(1).web_port)
    for tick in range(TICKS):
        devices, time = senders(tick), START_NS + tick * TICK_NS
        lines = (f"trucks,name=truck{n},region={REGIONS[n % 2]} speed={speed(n, tick)} {time}" for n in devices)
        assert write_lines(web_port, "depot", lines) == 204
        post(
            web_port,
            "/rest/v2/insertRecords",
            devices=[f"root.fleet.truck{device}" for device in devices],
            timestamps=[time] * len(devices),
            measurements_list=[["speed"]] * len(devices),
            data_types_list=[["DOUBLE"]] * len(devices),
            values_list=[[speed(device, tick)] for device in devices],
            is_aligned=False,
        )
    return web_port


@pytest.fixture(scope="module")
def tab(port: int) -> Iterator[Any]:
    with console_tab(port) as new_tab:
        yield new_tab


@pytest.fixture
def page(tab: Any) -> Iterator[Any]:
    with start_page(tab):
        yield tab


def browse(page: Any, *names: str) -> None:
    """Follow a path through the sidebar, and click its last row."""
    scope = page.locator(".tree")
    for name in names:
        row = scope.get_by_text(name, exact=True).locator("..")
        if row.get_attribute("aria-expanded") != "true":
            row.click()
        scope = row.locator("..")


def press(page: Any, text: str) -> None:
    page.locator(".stage, .answer").get_by_text(text, exact=True).click()


def expect_lines(page: Any, labels: Iterable[str]) -> None:
    expect_texts(page.locator(":not(.busy) > .legend .key"), list(labels))


def charted_values(page: Any) -> list[list[float | None]]:
    return [[float(cell) if cell else None for cell in row[1:]] for row in saved_csv(page)[1:]]


def mean_and_range(devices: Iterable[int], tick: int) -> list[Any]:
    speeds = [speed(device, tick) for device in devices]
    return [pytest.approx(fmean(speeds), rel=1e-12), min(speeds), max(speeds)]


def run(page: Any, sql: str) -> None:
    page.get_by_label("SQL").fill(sql)
    page.get_by_label("SQL").press("Control+Shift+Enter")
    page.locator(".answer:not(.busy)").wait_for()


def test_written_lines_are_charted_by_keyboard_and_stay_live(page: Any, port: int) -> None:
    assert write_lines(port, "telegraf", ["cpu,host=web10 usage=10.5", "cpu,host=web2 usage=2.5"]) == 204
    search_field(page).fill("CPU")
    page.locator(".tree").get_by_text("telegraf.cpu").wait_for()
    page.locator(".tree").get_by_text("usage").wait_for()
    for key in ("ArrowDown", "ArrowDown", "ArrowDown", "Enter"):  # the table, its time column, the field
        page.keyboard.press(key)
    expect_lines(page, ["web2", "web10"])
    assert charted_values(page) == [[2.5, 10.5]]
    assert write_lines(port, "telegraf", ["cpu,host=web2 usage=7"]) == 204
    expect_texts(page.locator(".legend td:nth-child(6)"), ["7", "10.5"])  # the highest charted values


@pytest.mark.parametrize(
    ("path", "device_label", "suffix"),
    [
        (("depot", "trucks", "speed"), "truck{} · {}", ""),
        (("fleet", "All devices", "speed"), "root.fleet.truck{}", ".speed"),
    ],
    ids=["table", "tree"],
)
def test_fleet_is_charted_as_mean_top_pages_and_silent_devices(
    page: Any, path: tuple[str, ...], device_label: str, suffix: str
) -> None:
    def labels(devices: Iterable[int], ending: str = suffix) -> list[str]:
        return [device_label.format(device, REGIONS[device % 2]) + ending for device in devices]

    browse(page, *path)
    expect_lines(page, ["speed"])
    assert page.locator(".total").inner_text() == "5,000 devices"
    assert charted_values(page) == [mean_and_range(senders(tick), tick) for tick in range(TICKS)]
    zoom(page, 0.4, 0.6)
    page.wait_for_url("**from=*")
    assert charted_values(page) == [mean_and_range(senders(1), 1)]

    ranked = sorted(senders(1), key=lambda device: speed(device, 1))
    press(page, "Top N")
    expect_lines(page, labels(ranked[:-6:-1]))
    page.get_by_label("Ranking").select_option(label="with the lowest value")
    expect_lines(page, labels(ranked[:5]))

    press(page, "Per device")
    page.get_by_label("Next page").click()
    expect_lines(page, labels(range(20, 40)))
    assert charted_values(page) == [[speed(device, 1) for device in range(20, 40)]]

    press(page, "Silent devices")
    page.get_by_text("5,000 of 5,000 devices").wait_for()
    page.get_by_label("Silent until").select_option(label="until the latest data")
    expect_texts(page.locator(".silent .link"), labels(SILENT, ""))
    page.locator(".silent .link").last.click()
    expect_lines(page, labels(SILENT[1:]))


def test_search_finds_one_device_in_either_model_and_tags_group_the_mean(page: Any) -> None:
    for text in ("root.fleet.truck4711.speed", "root.fleet.truck4712", "root.**.truck4713.speed"):
        search_field(page).fill(text)
        expect_texts(page.locator(".found .name"), [f"fleet.{text.split('.')[2]}.speed"])
    search_field(page).fill("truck4710")
    browse(page, "truck4710")
    expect_lines(page, ["truck4710 · eu"])
    page.get_by_label("Remove name = truck4710").click()
    page.get_by_label("Group by").select_option(label="by region")
    page.reload()
    expect_lines(page, REGIONS)
    assert charted_values(page)[0] == [*mean_and_range(senders(0)[::2], 0), *mean_and_range(senders(0)[1::2], 0)]


def test_mean_of_a_pattern_covers_all_depths_and_numeric_types(page: Any, port: int) -> None:
    post(port, "/rest/v2/nonQuery", sql="CREATE TIMESERIES root.mix.a.v WITH DATATYPE=INT32")
    for device, value in (("a", 1), ("`b.1`", 3.5), ("c.d", 7.5), ("c.e", "'text'")):
        post(port, "/rest/v2/nonQuery", sql=f"INSERT INTO root.mix.{device}(time, v) VALUES (1, {value})")
    search_field(page).fill("root.mix.**")
    search_field(page).press("Enter")
    press(page, "Fleet mean")
    assert charted_values(page) == [[4, 1, 7.5]]
    press(page, "Top N")
    expect_lines(page, ["root.mix.c.d.v", "root.mix.`b.1`.v", "root.mix.a.v"])


def test_results_have_a_line_per_device_in_any_row_order(page: Any) -> None:
    page.get_by_role("link", name="Query", exact=True).click()
    windows = f"GROUP BY ([{START_NS}, {START_NS + TICKS * TICK_NS}), 1h)"
    run(
        page,
        f"SELECT avg(speed) FROM root.fleet.truck10, root.fleet.truck2 {windows} ORDER BY TIME DESC ALIGN BY DEVICE",
    )
    press(page, "Chart")
    last_values = [f"{speed(device, TICKS - 1):,}" for device in (2, 10)]
    expect_lines(page, ["root.fleet.truck2", "root.fleet.truck10"])
    expect_texts(page.locator(".legend td.at"), last_values)

    run(page, "USE depot; SELECT * FROM trucks WHERE name IN ('\\', ';', 'truck2', 'truck10') ORDER BY time DESC, name")
    assert page.get_by_label("Database").input_value() == "depot"
    expect_lines(page, ["truck2 · eu", "truck10 · eu"])
    expect_texts(page.locator(".legend td.at"), last_values)
    assert saved_csv(page)[1] == ["2023-11-15T02:00:00Z", "truck10", "eu", str(speed(10, 2))]
    press(page, "name")
    expect_lines(page, ["eu"])
    expect_texts(page.locator(".legend td.at"), [f"{fmean([speed(2, 2), speed(10, 2)]):,}"])


def test_result_chart_reads_more_rows_and_finds_keys_in_any_column(page: Any) -> None:
    page.get_by_role("link", name="Query", exact=True).click()
    run(page, "USE depot; SELECT time, region, speed FROM trucks WHERE speed < 1000 ORDER BY region")
    press(page, "Chart")
    expect_lines(page, REGIONS)  # the first 1,000 rows are all of one region
    for columns, lines in (
        ("time, floor(speed / 3000), avg(speed)", ["0", "1"]),
        ("time, region, max(speed), CAST(max(speed) AS STRING)", REGIONS),
        ("time, upper(region), avg(speed)", ["EU", "US"]),
    ):
        run(page, f"SELECT {columns} FROM trucks GROUP BY 1, 2")
        expect_lines(page, lines)
    run(page, "SELECT avg(speed), time, speed > 9 FROM trucks GROUP BY 2, 3")
    expect_lines(page, ["false", "true"])


@pytest.mark.parametrize("selection", ["database=clocks&table=t", "s=root.clocks.d.v"])
def test_first_chart_leaves_out_times_from_wrong_clocks(page: Any, port: int, selection: str) -> None:
    for value, time in enumerate((5, START_NS, START_NS + TICK_NS, 4 * START_NS)):
        assert write_lines(port, "clocks", [f"t v={value} {time}"]) == 204
        post(port, "/rest/v2/nonQuery", sql=f"INSERT INTO root.clocks.d(time, v) VALUES ({time}, {value})")
    page.goto(f"{page.url.partition('#')[0]}#explore?{selection}")
    page.get_by_text("far in the past or future").wait_for()
    assert charted_values(page) == [[1], [2]]
    page.get_by_label("Time range").select_option("all")
    assert charted_values(page) == [[0], [1], [2], [3]]


def test_completion_and_examples_follow_the_selected_database(page: Any) -> None:
    page.get_by_role("link", name="Query", exact=True).click()
    page.get_by_label("Database").select_option("depot")
    editor = page.get_by_label("SQL")
    for typed, word in (("select date_b", "date_bin"), ("1h, time), spe", "speed"), (" from tru", "trucks")):
        editor.focus()
        page.keyboard.insert_text(typed)
        page.locator(".choices li:first-child", has_text=word).wait_for()
        editor.press("Tab")
    assert editor.input_value() == "select date_bin(1h, time), speed from trucks"
    page.get_by_text("List tables").wait_for()
    for example in page.locator(".examples button").all():
        example.click()
        page.locator(".answer:not(.busy) .rows").wait_for()


def test_saved_queries_are_charted_or_previewed(page: Any, port: int) -> None:
    execute(
        port,
        "CREATE DATABASE reports",
        "CREATE VIEW reports.peaks AS SELECT time AS at, region, max(speed) AS peak FROM trucks GROUP BY 1, 2",
        "CREATE VIEW reports.sizes AS SELECT region, count(DISTINCT name) AS fleet FROM trucks GROUP BY 1",
    )
    page.reload()
    browse(page, "reports", "peaks", "peak")
    expect_lines(page, REGIONS)
    peaks = [[max(speed(n, tick) for n in senders(tick) if n % 2 == side) for side in (0, 1)] for tick in range(TICKS)]
    assert charted_values(page) == peaks
    browse(page, "reports", "sizes", "rows")
    page.locator(".answer:not(.busy) .rows").get_by_text(str(DEVICES // 2)).first.wait_for()
    execute(port, "DROP DATABASE reports")


def test_cluster_page_shows_disk_use_rejected_writes_rollups_and_the_last_backup(
    page: Any, port: int, node: Processes, tmp_path: Path
) -> None:
    query = "SELECT date_bin(1d, time) AS time, region, avg(speed) AS speed FROM trucks GROUP BY 1, 2"
    execute(port, f"CREATE MATERIALIZED VIEW daily AS {query}", "REFRESH MATERIALIZED VIEW daily")
    assert run_nodetool(node, "backup", tmp_path / "backup").returncode == 0
    assert write_lines(port, "depot", [f"trucks speed={MARKUP}"]) == 400
    page.get_by_role("link", name="Cluster").click()
    page.locator(".rejected").get_by_text("Line protocol", exact=True).wait_for()
    page.locator(".storage").get_by_text("root.fleet").wait_for()
    page.locator(".rollups tr", has_text="depot.daily").get_by_text("current").wait_for()
    page.locator(".shapes code").first.wait_for()
    page.locator(".tile", has_text="Last backup").get_by_text("ago").wait_for()
    page.locator(".storage").get_by_text("depot.trucks", exact=True).press("Enter")
    expect_lines(page, ["speed"])


def test_rejected_mqtt_message_leads_to_a_rule_and_a_chart(page: Any, mqtt_port: int, tmp_path: Path) -> None:
    def send(plug: str, power: float) -> None:
        payload = json.dumps({"Time": "2026-03-01T05:00:00", "Note": f"it's {MARKUP}", "ENERGY": {"Power": power}})
        with closing(Link(mqtt_port, connect())) as link:
            assert link.exchange(publish(1, payload.encode(), topic=f"tele/{plug}/SENSOR"))

    send("plug1", 9)
    page.get_by_role("link", name="MQTT", exact=True).click()
    page.locator(".waiting tr", has_text=MARKUP).get_by_text("Add a rule").click()
    cells = page.locator(".preview td:not(.time)")
    expect_texts(cells, ["plug1", "2026-03-01T05:00:00", f"it's {MARKUP}", "9"])
    page.get_by_label("Part to keep").fill("energy")
    page.locator(".preview").get_by_text("no value at 'energy'").wait_for()
    page.get_by_label("Part to keep").fill("ENERGY")
    expect_texts(cells, ["plug1", "9"])
    check_both_widths(page, tmp_path / "form")
    page.get_by_role("button", name="Create rule").click()
    page.locator(".waiting").get_by_text("ready for a replay under the rule tasmota").wait_for()
    assert "no rule matches" not in page.inner_text("#view")
    page.screenshot(path=tmp_path / "ready.png")
    page.get_by_role("button", name="Replay all").click()
    page.get_by_text("1 replayed, 0 waiting").wait_for()
    page.locator(".waiting").wait_for(state="hidden")
    page.screenshot(path=tmp_path / "replayed.png")
    for plug, power in ("plug1", 11), ("plug2", 40), ("plug1", 12):
        send(plug, power)
    page.get_by_role("link", name="devices.tasmota").click()
    expect_lines(page, ["plug1", "plug2"])
    expect_texts(page.locator(".legend td.at"), ["12", "40"])
    page.screenshot(path=tmp_path / "chart.png")

    page.get_by_role("link", name="MQTT", exact=True).click()
    page.locator(".rules tr", has_text="3 stored").get_by_text("Edit").click()
    assert page.get_by_label("Part to keep").input_value() == "ENERGY"
    page.get_by_role("button", name="Replace rule").click()
    page.get_by_text("No new message yet").wait_for()
    page.get_by_role("button", name="Drop").dblclick()
    page.screenshot(path=tmp_path / "rules.png")
    page.get_by_role("button", name="Drop rule").click()
    page.get_by_text("None. A rule stores").wait_for()


def test_waiting_mqtt_messages_are_replayed_or_discarded(page: Any, port: int, mqtt_port: int, tmp_path: Path) -> None:
    def execute(sql: str) -> None:
        post(port, "/rest/table/v1/nonQuery", sql=sql)

    execute("CREATE DATABASE kept")
    execute("CREATE TABLE kept.m (n INT32)")
    with closing(Link(mqtt_port, connect())) as link:
        link.exchange(publish(1, b"m n=1.5", topic="kept/a"))
        link.exchange(publish(2, b'm n="x"', topic="kept/it's"))
    page.get_by_role("link", name="MQTT", exact=True).click()
    page.get_by_text("field type conflict").first.wait_for()
    page.screenshot(path=tmp_path / "waiting.png")
    execute("ALTER TABLE kept.m ALTER COLUMN n SET DATA TYPE DOUBLE")
    page.get_by_role("button", name="Replay all").click()
    page.get_by_text("1 replayed, 1 waiting").wait_for()
    page.get_by_text("kept/a").wait_for(state="hidden")
    page.get_by_role("button", name="Discard").dblclick()
    page.get_by_role("button", name="Discard messages").click()
    page.get_by_text("Waiting for a replay").wait_for(state="hidden")
    execute("DROP DATABASE kept")


def test_console_agrees_with_doctor_and_suggests_a_row_per_item(page: Any, mqtt_port: int, tmp_path: Path) -> None:
    def send(topic: str, payload: Any) -> None:
        with closing(Link(mqtt_port, connect())) as link:
            assert link.exchange(publish(1, json.dumps(payload).encode(), topic=topic))

    signals = [{"id": f"Line1.S{number}", "v": number + 0.5} for number in range(400)]  # the sample is cut off
    send("iotgateway", {"timestamp": START_NS // 10**6, "values": signals})
    send("iotgateway/status", "up")
    with closing(Link(mqtt_port, connect())) as link:
        assert link.exchange(publish(1, b"{", topic="iotgateway"))
    page.get_by_role("link", name="Cluster").click()
    page.locator(".verdict.bad li.bad", has_text="waiting on the topic 'iotgateway'").first.wait_for()
    page.screenshot(path=tmp_path / "verdict.png")

    page.get_by_role("link", name="MQTT", exact=True).click()
    page.locator(".waiting tr", has_text="Line1.S0").get_by_text("Add a rule").click()
    expect_texts(page.locator(".preview tbody tr").nth(1).locator("td:not(.time)"), ["Line1.S1", "1.5"])
    options = "list='values', fields='values', tags='values.id AS id', time='timestamp'"
    assert options in page.locator("form pre").inner_text()
    page.get_by_role("button", name="Create rule").click()
    page.locator(".waiting tr", has_text="iotgateway/status").get_by_text("Ignore").click()
    page.get_by_role("button", name="Replace rule").click()
    page.get_by_role("button", name="Replay all").click()
    page.locator(".waiting tr", has_text="Line1.S0").wait_for(state="hidden")
    page.get_by_text("1 replayed, 2 waiting").wait_for()
    for reason in "iotgateway/status", "only the payload is kept":
        row = page.locator(".waiting tr", has_text=reason)
        row.get_by_role("button", name="Discard").click()
        page.get_by_role("button", name="Discard messages").click()
        row.wait_for(state="hidden")
    expect_texts(page.locator(".topics tr", has_text="iotgateway"), [])
    send("iotgateway/status", "up")
    page.get_by_text("1 skipped").wait_for()
    page.get_by_role("link", name="Cluster").click()
    page.locator(".verdict li.warn", has_text="has ignored 1 message").wait_for()
    assert not page.locator(".verdict li.bad", has_text="iotgateway").count()


def test_suggested_rule_finds_the_name_of_the_device_in_the_payload(page: Any, port: int, mqtt_port: int) -> None:
    start_ms = START_NS // 10**6
    readings = [(start_ms + step, f"fan-{fan}", 10 * step + fan + 0.5) for step in range(3) for fan in range(3)]
    with closing(Link(mqtt_port, connect())) as link:
        for time, fan, rpm in readings:
            payload = {"messageId": f"{fan}-{time}", "meta": {"deviceName": fan}, "ts": time, "rpm": rpm}
            assert link.exchange(publish(1, json.dumps(payload).encode(), topic="fans"))
    page.get_by_role("link", name="MQTT", exact=True).click()
    row = page.locator(".waiting tr", has_text="deviceName")
    row.get_by_text("Add a rule").click()
    tags = page.get_by_label("Tags from the payload")
    suggested = tags.input_value()
    assert suggested == "meta.deviceName AS deviceName"

    tags.fill("")  # without the tag, the replay must lose nothing
    page.get_by_role("button", name="Create rule").click()
    row.get_by_text("Edit rule").wait_for()
    row.get_by_role("button", name="Replay").click()
    page.get_by_text("3 replayed, 6 waiting").wait_for()
    page.locator(".waiting tr", has_text="add 'meta.deviceName'").get_by_text("Edit rule").click()
    tags.fill(suggested)
    page.get_by_role("button", name="Replace rule").click()
    tags.wait_for(state="hidden")
    row.get_by_role("button", name="Replay").click()
    page.get_by_text("6 replayed, 0 waiting").wait_for()
    sql = 'SELECT coalesce(devicename, "meta.devicename"), rpm FROM devices.fans ORDER BY rpm'
    with closing(HttpCaller(port)) as caller:
        response = caller.call("POST", "/rest/table/v1/query", json.dumps({"sql": sql}))[1]
    assert response["values"] == [[fan, rpm] for _, fan, rpm in readings]


@pytest.mark.parametrize(
    ("topic", "payload", "tags"),
    [
        ("telemetry", {"device_id": "pump-a", "ts": 1_772_341_200, "bar": 1}, "device_id"),
        ("telemetry", {"name": "Pump", "sn": 4711, "bar": 1}, "sn"),
        ("hall/line1", {"device": "pump-a", "bar": 1}, "device AS device_name"),
        ("hall/pump-a", {"device": "pump-a", "bar": 1}, ""),
        ("hall/pump-a", {"id": 1843, "bar": 1}, ""),
        ("hall/pump-a", {"wifi": {"signal": -61}, "signal": 27, "bar": 1}, ""),
        (
            "telegraf/h1/disk",
            {"fields": {"free": 1}, "name": "disk", "tags": {"host": "h1", "path": "/"}},
            "tags.path AS path",
        ),
        (
            "telegraf",
            {
                "metrics": [
                    {"name": "cpu", "tags": {"cpu": "0"}, "v": 1},
                    {"name": "net", "tags": {"nic": "lo"}, "v": 2},
                ]
            },
            "metrics.name AS name, metrics.tags.cpu AS cpu, metrics.tags.nic AS nic",
        ),
        ("gateway", {"mac": "0a:1b", "items": [{"id": "x", "v": 1}]}, "mac, items.id AS id"),
    ],
)
def test_suggested_tags(page: Any, topic: str, payload: Any, tags: str) -> None:
    script = "async (message) => (await import('./mqtt/suggestions.js')).suggestRule(message, []).tags"
    assert page.evaluate(script, {"topic": topic, "sample": json.dumps(payload)}) == tags


def test_increase_of_a_counter_is_charted_as_bars(page: Any, port: int, tmp_path: Path) -> None:
    readings = [100, 103, 110, 4, 5, 25]  # every 12 hours, with a reset
    lines = [f"meter,id=m1 kwh={kwh} {START_NS + 12 * TICK_NS * number}" for number, kwh in enumerate(readings)]
    assert write_lines(port, "energy", lines) == 204
    from_ms = (START_NS + 30 * TICK_NS) // 10**6
    page.goto(f"{page.url.partition('#')[0]}#explore?database=energy&table=meter&from={from_ms}&to={from_ms + 10**8}")
    press(page, "Increase")
    expect_texts(page.locator(".legend tbody td").nth(5), ["20"])
    assert charted_values(page) == [[4 + 1], [20]]  # the reading at midnight ends a day
    page.screenshot(path=tmp_path / "bars.png")
    for period, values in ("month", [[35]]), ("hour", [[4], [1]]):
        page.get_by_label("Period").select_option(f"per {period}")
        expect_texts(page.locator(".legend tbody td").nth(5), [str(max(values)[0])])
        assert charted_values(page) == values


def test_only_fault_and_warning_states_have_warning_colors(page: Any) -> None:
    severe = {"fault": "--bad", "MotorFault": "--bad", "E12_ALARM": "--bad", "low warning": "--warn"}
    states = [*severe, "run", "default", "no alarm", "fault_cleared", "triple", *map(str, range(10))]
    script = """async (states) => {
        const { css, stateColorOf } = await import("./chart/colors.js");
        return states.map((state, at) => ["--bad", "--warn"].find((name) => css(name) === stateColorOf(state, at)));
    }"""
    assert page.evaluate(script, states) == [severe.get(state) for state in states]


def test_replication_page_shows_both_ends_and_held_deletes(page: Any, port: int, tmp_path: Path) -> None:
    page.get_by_role("link", name="Links", exact=True).click()
    page.get_by_text("This cluster has no sites or links").wait_for()
    table = f'ship."{MARKUP}"'
    execute(
        port,
        "CREATE DATABASE ship",
        f"CREATE TABLE {table} (engine TAG, rpm DOUBLE)",
        f"INSERT INTO {table} VALUES (1, 'a', 900), (2, 'a', 950)",
        "CREATE USER north_gw 'gateway12'",
        "CREATE SITE north USER north_gw INTO DATABASE shore WITH (deletes_per_day=1)",
        f"CREATE LINK center FOR DATABASE ship TO 'http://127.0.0.1:{port}' USER north_gw PASSWORD 'gateway12'",
        "FLUSH LINK center",
    )
    try:
        for card in ".sites", ".links":
            page.locator(f"{card} tr", has_text="lag:").get_by_text("current", exact=True).wait_for()
        execute(port, f"DELETE FROM {table}")
        with pytest.raises(AssertionError, match="the center holds"):
            execute(port, "FLUSH LINK center")
        for card in ".sites", ".links":
            page.locator(f"{card} tr", has_text=MARKUP).get_by_text("Deletion of 2 rows").wait_for()
        check_both_widths(page, tmp_path / "replication")
    finally:
        drops = "LINK center", "SITE north", "USER north_gw", "DATABASE ship", "DATABASE shore"
        execute(port, *(f"DROP {subject}" for subject in drops))


def check_both_widths(page: Any, screenshots: Path) -> None:
    """Check that the page fits a phone and a desktop, and save a screenshot of each."""
    for width in 390, 1280:
        page.set_viewport_size({"width": width, "height": 800})
        page.screenshot(path=f"{screenshots}-{width}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") == width


def painted(page: Any, line: int | str, alpha_min: int = 150) -> list[list[int]]:
    """Return the x and y of the chart's pixels that have the color of a line, which is counted from 1."""
    script = """async (canvas, [line, alphaMin]) => {
        await new Promise(requestAnimationFrame);
        const name = typeof line === "number" ? `--line-${line}` : `--${line}`;
        const hex = getComputedStyle(canvas).getPropertyValue(name).trim();
        const color = [1, 3, 5].map((at) => parseInt(hex.slice(at, at + 2), 16));
        const { data, width } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
        const pixels = [];
        for (let at = 0; at < data.length; at += 4)
            if (data[at + 3] > alphaMin && color.every((part, index) => Math.abs(data[at + index] - part) < 12))
                pixels.push([(at / 4) % width, Math.floor(at / 4 / width)]);
        return JSON.stringify(pixels);
    }"""
    return json.loads(page.locator(".plot canvas").evaluate(script, [line, alpha_min]))


def count_runs(coordinates: Iterable[int]) -> int:
    """Count the runs of adjacent coordinates. A grid line that shines through a dot does not split it."""
    present = set(coordinates)
    return sum(present.isdisjoint((coordinate - 1, coordinate - 2)) for coordinate in present)


def test_bursts_narrower_than_a_pixel_are_drawn_with_their_peak(page: Any, port: int, tmp_path: Path) -> None:
    seconds = [day * 86_400 + second for day in range(30) for second in range(10)]
    lines = (f"bursts v={95 if second == seconds[174] else 20} {START_NS + second * 10**9}" for second in seconds)
    assert write_lines(port, "shapes", lines) == 204
    page.goto(f"{page.url.partition('#')[0]}#explore?database=shapes&table=bursts")
    expect_lines(page, ["v"])
    page.screenshot(path=tmp_path / "bursts.png")
    columns, rows = zip(*painted(page, 1), strict=True)
    assert count_runs(columns) == 30
    assert max(rows) - min(rows) > 0.8 * page.locator(".u-over").bounding_box()["height"]


def test_peak_within_an_aggregated_window_is_visible(page: Any, port: int, tmp_path: Path) -> None:
    values = [95 if second == 7_000 else 20 + second % 3 for second in range(20_000)]
    lines = (f"dense v={value},on={at > 9_000} {START_NS + at * 10**9}" for at, value in enumerate(values))
    assert write_lines(port, "shapes", lines) == 204
    page.goto(f"{page.url.partition('#')[0]}#explore?database=shapes&table=dense&field=v&field=on")
    expect_lines(page, ["v", "on"])
    page.screenshot(path=tmp_path / "peak.png")
    rows = [y for _, y in painted(page, 1, alpha_min=60)]
    assert max(rows) - min(rows) > 0.8 * page.locator(".u-over").bounding_box()["height"]


@pytest.mark.parametrize("model", ["table", "tree"])
def test_brief_values_of_booleans_and_strings_are_visible(page: Any, port: int, tmp_path: Path, model: str) -> None:
    count = 12_000
    alarms = (2_003, 5_003, 9_003)
    body = {
        "timestamps": [START_NS + second * 10**9 for second in range(count)],
        "data_types": ["BOOLEAN", "TEXT", "BLOB", "DATE"],
    }
    columns = [
        [second in alarms for second in range(count)],
        ["stop" if second in alarms[:2] else "run" for second in range(count)],
        ["x"] * count,
        [20260301] * count,
    ]
    names = ["alarm", "state", "frame", "due"]
    if model == "tree":
        tablet = {"device": "root.brief.d", "measurements": names, "values": columns, "is_aligned": False}
        post(port, "/rest/v2/insertTablet", **body, **tablet)
    else:
        tablet = {"column_names": names, "column_categories": ["FIELD"] * 4, "values": list(zip(*columns, strict=True))}
        post(port, "/rest/table/v1/insertTablet", database="depot", table="brief", **body, **tablet)
    labels = [f"root.brief.d.{name}" for name in names] if model == "tree" else names
    selection = (
        "s=" + "&s=".join(labels) if model == "tree" else "database=depot&table=brief&field=" + "&field=".join(names)
    )
    page.goto(f"{page.url.partition('#')[0]}#explore?{selection}")
    page.reload()  # strings get their colors in the order in which the page has seen them
    expect_lines(page, labels)
    page.screenshot(path=tmp_path / "lanes.png")
    stripes = [count_runs(x for x, _ in painted(page, color, alpha_min=250)) for color in ("bad", 3)]
    assert stripes == [3, 2]


@pytest.mark.parametrize("model", ["table", "tree"])
def test_states_and_setpoints_last(page: Any, port: int, tmp_path: Path, model: str) -> None:
    changes = {
        0: ("run", 50),
        40: ("idle", 20),
        60: ("run", 55),
        120: ("fault", 10),
        480: ("run", 70),
        530: ("idle", 20),
    }
    rows = ", ".join(str((START_NS + minute * 60 * 10**9, *values)) for minute, values in changes.items())
    if model == "tree":
        post(port, "/rest/v2/nonQuery", sql=f"INSERT INTO root.press.d(time, state, target) VALUES {rows}")
        selection = "s=root.press.d.target&s=root.press.d.state"
    else:
        execute(port, "CREATE TABLE press (state STRING, target DOUBLE)", f"INSERT INTO press VALUES {rows}")
        selection = "database=depot&table=press&field=target&field=state"

    for first, last, fault_share, statistics in ((100, 500, 0.9, ["10", "15.25", "70"]), (200, 300, 1, ["10"] * 3)):
        low, high = (START_NS // 10**6 + minute * 60_000 for minute in (first, last))
        page.goto(f"{page.url.partition('#')[0]}#explore?{selection}&from={low}&to={high}")
        expect_texts(page.locator(".legend tbody tr:first-child td:nth-child(n+4):nth-child(-n+6)"), statistics)
        page.screenshot(path=tmp_path / f"from_{first}.png")
        width = page.locator(".u-over").bounding_box()["width"]
        line = painted(page, 1, alpha_min=100)  # lanes are paler
        bottom = max(y for _, y in line)
        assert len({x for x, _ in line}) > 0.95 * width
        for pixels in (painted(page, "bad", alpha_min=60), [(x, y) for x, y in line if y > bottom - 6]):
            assert len({x for x, _ in pixels}) / width == pytest.approx(fault_share, abs=0.04)

    page.get_by_label("Drawing").select_option(label="lines with gaps")
    page.get_by_text("No points in this range").wait_for()


def test_fields_with_different_scales_are_stacked(page: Any, port: int, tmp_path: Path) -> None:
    fields = {"level1": (2, 0.2), "level2": (4, 0.5), "rpm": (1_450, 30), "bar": (0.02, 0.001), "kwh": (9e6, 500)}
    lines = []
    for tick in range(200):
        values = (f"{name}={mean + swing * math.sin(tick / 9 + mean)}" for name, (mean, swing) in fields.items())
        lines.append(f"tanks {','.join(values)} {START_NS + tick * TICK_NS}")
    assert write_lines(port, "shapes", lines) == 204
    page.goto(f"{page.url.partition('#')[0]}#explore?database=shapes&table=tanks&field={'&field='.join(fields)}")
    expect_lines(page, fields)
    check_both_widths(page, tmp_path / "stacked")
    assert page.locator(".plot").get_attribute("aria-description") == "level1, level2; rpm; bar; kwh"
    rows = [[y for x, y in painted(page, line) if x > 200] for line in (2, 1, 3, 4, 5)]  # right of the titles
    edges = [edge for line in rows for edge in (min(line), max(line))]
    assert edges == sorted(edges)
    assert all(max(line) - min(line) > 60 for line in rows[2:])


def test_two_numeric_columns_are_plotted_against_each_other(page: Any, port: int, tmp_path: Path) -> None:
    lines = [f"curve,unit=a wind={wind},power={min(wind, 8) ** 3} {wind}" for wind in range(3, 13)]
    assert write_lines(port, "shapes", [*lines, "curve,unit=b wind=7.5,power=269.5 1", "curve,unit=b wind=1 2"]) == 204
    page.get_by_role("link", name="Query", exact=True).click()
    run(page, "USE shapes; SELECT unit, wind, power FROM curve ORDER BY power DESC")
    press(page, "Scatter")
    page.get_by_text("Not drawn: 1 row").wait_for()
    page.locator(".u-over").hover()  # the point of b is in the middle of both ranges
    expect_texts(page.locator(".tooltip div"), ["b", "wind 7.5", "power 269.5"])
    page.screenshot(path=tmp_path / "scatter.png")
    assert [count_runs(axis) for axis in zip(*painted(page, 1), strict=True)] == [10, 6]
    page.get_by_label("X axis").select_option("power")
    page.get_by_label("Y axis").select_option("wind")
    assert [count_runs(axis) for axis in zip(*painted(page, 1), strict=True)] == [6, 10]


def test_user_with_one_table_charts_unusual_names_and_values(page: Any, port: int) -> None:
    future_ns = 4_102_444_800 * 10**9
    tags = ["null", "''", "'null'", f"'{MARKUP}'", "'it''s\\'"]
    rows = ", ".join(f"({future_ns}, {tag}, {index}, '{MARKUP}')" for index, tag in enumerate(tags))
    execute(
        port,
        "CREATE DATABASE odd",
        f'CREATE TABLE odd.{ODD_TABLE} (ts TIME, "grö\'ße" TAG, "select" INT64, note STRING)',
        f"INSERT INTO odd.{ODD_TABLE} VALUES {rows}",
        "CREATE USER viewer 'secret-1843'",
        f"GRANT SELECT ON odd.{ODD_TABLE} TO USER viewer",
    )
    page.get_by_label("Log out").click()
    log_in(page, "viewer", "secret-1843")
    try:
        page.goto(f"{page.url.partition('#')[0]}#mqtt")
        page.get_by_text("needs the MAINTAIN privilege").wait_for()
        page.get_by_role("link", name="Query", exact=True).click()
        page.locator(".examples").get_by_text("Latest rows of").wait_for()  # the user has no tree to start in
        page.get_by_role("link", name="Explore", exact=True).click()
        page.get_by_text("Choose what to chart").wait_for()
        browse(page, "grö'ße", "(null)")
        expect_texts(page.locator(".model > .branch > .row .name"), ["odd"])
        for value in ("(empty)", MARKUP, "it's\\"):
            browse(page, value)
        expect_lines(page, ["(empty)", "(null)", MARKUP, "it's\\"])
        assert saved_csv(page)[1] == ["2100-01-01T00:00:00Z", "1", "0", "3", "4"]
        browse(page, "note")
        page.get_by_label("Remove select").click()
        page.locator(".stage:not(.busy) .future", has_text=MARKUP).wait_for()
        page.locator(".u-over").hover()  # values in the future are not shown as the newest
        expect_texts(page.locator(".legend td.at"), [MARKUP] * 4)
    finally:
        page.get_by_label("Log out").click()
        log_in(page, "root", "root")
