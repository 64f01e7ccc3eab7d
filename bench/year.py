"""A year of one-second data in one series, and what a chart of it costs.

    python bench/year.py [--port 55560] [--web 18080] [--days 365] [--only-ask]

writes root.year.meter.power (86,400 points per day) to a running node, then asks over HTTP for what the console draws:
the lowest, highest and mean value of a thousand windows. Prints one JSON line: seconds, and the milliseconds of each of
the questions.
"""

from __future__ import annotations

import argparse
import base64
import http.client
import json
import time

import numpy as np

from iotdb_cluster.cli.client.connection import Connection
from iotdb_cluster.cli.import_export.import_session import RETRY_S_DEFAULT, ImportSession
from iotdb_cluster.cli.import_export.tablets import TabletSender
from iotdb_cluster.common.columns import ClientType, Column, DataType, Tablet, client_shape
from iotdb_cluster.dialects import V1_0

DAY_S, START_S, WINDOWS, QUESTIONS = 86_400, 1_735_689_600, 1_000, 7  # from 2025-01-01
DEVICE, SENSOR = "root.year.meter", "power"


def day(number: int) -> Tablet:
    """A curve over the day with noise, in W with one decimal."""
    seconds = np.arange(DAY_S)
    wave = 800 + 600 * np.sin(2 * np.pi * seconds / DAY_S) + 200 * np.sin(2 * np.pi * number / 365)
    values = np.round(wave + np.random.default_rng(number).normal(0, 20, DAY_S), 1)
    times = (START_S + number * DAY_S + seconds) * 1000
    return Tablet(DEVICE, client_shape((SENSOR,), (ClientType.DOUBLE,)), times, [Column(DataType.DOUBLE, values)])


def load(port: int, days: int) -> None:
    def connect() -> Connection:
        connection = Connection("127.0.0.1", port)
        connection.open("root", "root", "UTC", V1_0)
        return connection

    session = ImportSession(connect, RETRY_S_DEFAULT)
    for number, rejections in TabletSender(session).send((number, [day(number)]) for number in range(days)):
        if rejections:
            raise SystemExit(f"day {number}: {rejections[0].reason}")
    session.disconnect()


def ask(port: int, days: int) -> list[float]:
    """Milliseconds of each question."""
    start, end, step = START_S * 1000, (START_S + days * DAY_S) * 1000, days * DAY_S * 1000 // WINDOWS
    wanted = ", ".join(f"{name}(year.meter.{SENSOR})" for name in ("count", "min_value", "max_value", "avg"))
    sql = f"SELECT {wanted} FROM root GROUP BY ([{start}, {end}), {step}ms)"
    head = {"Authorization": "Basic " + base64.b64encode(b"root:root").decode(), "Content-Type": "application/json"}
    connection, took = http.client.HTTPConnection("127.0.0.1", port, timeout=60), []
    for _ in range(QUESTIONS):
        began = time.perf_counter()
        connection.request("POST", "/rest/v2/query", json.dumps({"sql": sql}), head)
        answer = json.loads(connection.getresponse().read())
        took.append(round(1000 * (time.perf_counter() - began), 1))
        if sum(answer["values"][0]) != days * DAY_S:
            raise SystemExit(f"{sum(answer['values'][0])} points are there, {days * DAY_S} were written")
    return took


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, default=55_560)
    parser.add_argument("--web", type=int, default=18_080)
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--only-ask", action="store_true", help="the points are there")
    given = parser.parse_args()
    began = time.monotonic()
    if not given.only_ask:
        load(given.port, given.days)
    loaded_s = round(time.monotonic() - began, 1)
    print(json.dumps({"points": given.days * DAY_S, "loaded_s": loaded_s, "asked_ms": ask(given.web, given.days)}))


if __name__ == "__main__":
    main()
