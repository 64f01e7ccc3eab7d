"""Queries give the same results when their requests travel in the format of the previous release."""

from __future__ import annotations

from typing import Any

import pytest

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.compat import point_requests
from iotdb_cluster.dialects import V0_12, V1_0, Dialect
from iotdb_cluster.query import codec
from iotdb_cluster.query.requests import PointRequest, Scan
from tests.query.engine import table
from tests.query.fleet_database import FleetDatabase, reference_plans


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> FleetDatabase:
    return FleetDatabase(tmp_path_factory.mktemp("fleet"), seed=3, devices=12)


@pytest.mark.parametrize(
    ("text", "dialect"),
    [
        ("SELECT b, r, note FROM root.** ORDER BY TIME DESC", V1_0),
        ("SELECT LAST * FROM root.**", V1_0),
        ("SELECT count(*), sum(a) FROM root.** GROUP BY LEVEL = 1", V1_0),
        ("SELECT LAST * FROM root.** WHERE time < 150", V1_0),
        ("SELECT r, note FROM root.** ORDER BY TIME LIMIT 9 ALIGN BY DEVICE", V1_0),
        ("SELECT sum(a * b) FROM root.** WHERE b > 0 ALIGN BY DEVICE", V1_0),
        ("SELECT sum(r), first_value(note) FROM root.** GROUP BY ([0, 300), 70ms)", V1_0),
        ("SELECT * FROM root WHERE time = 151 FILL(DOUBLE[linear], TEXT[previous])", V0_12),
    ],
)
def test_previous_release_request_format_gives_the_same_query_results(
    database: FleetDatabase, text: str, dialect: Dialect, monkeypatch: pytest.MonkeyPatch
) -> None:
    with reference_plans():
        expected = table(database, text, dialect)
    execute = database.respond

    def translated(request: Any) -> Any:
        if not isinstance(request, PointRequest):
            return execute(request)
        data = point_requests.encode_request(request)
        assert unpack(data)[0][0] in ("OpenScan", "ScanDevices", "AggregateDevices")
        received = point_requests.decode_request(data)
        results = list(map(execute, received.requests))
        if isinstance(request, Scan) and request.batch_rows:
            return results[0]
        return codec.decode_response(request, received.respond(results, None))

    monkeypatch.setattr(database, "respond", translated)
    assert expected
    assert table(database, text, dialect, pushes_expressions=False) == expected


@pytest.mark.parametrize("head", [["Unknown"], ["Last", 5], ["Aggregate", [], []], ["latest"], []])
def test_malformed_request_in_the_previous_format_is_rejected(head: list[Any]) -> None:
    with pytest.raises(CorruptData):
        point_requests.decode_request(pack(head))
