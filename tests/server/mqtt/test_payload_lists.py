"""A list of JSON objects has the rows and the first error of its objects."""

import json

import pytest

from iotdb_cluster.rpc.handler import TextRow
from iotdb_cluster.server.mqtt.payloads import read_points

VALID = {"device": "root.a.d", "timestamp": 5, "measurements": ["x", "y"], "values": [1.5, "on"]}
SCALARS = [None, True, 7, -1, 1.5, 10**19, "", "xy", "1_0", "root.b", "root.é", "root.\ud800", "'q'", {"x": 1, "y": 2}]
VALUES = [*SCALARS, [], ["x"], ["x", "x"], [["x"], ["y"]], *(["x", value] for value in SCALARS)]


@pytest.mark.parametrize("key", [*VALID, "timestamps"])
def test_mqtt_json_object_parses_the_same_alone_and_in_a_list(key: str) -> None:
    for item in [*({**VALID, key: value} for value in VALUES), *SCALARS]:
        alone, listed = (read_points(json.dumps(document).encode()) for document in (item, [VALID, item]))
        assert listed.rows == [TextRow("root.a.d", ("x", "y"), ["1.5", "on"], 5), *alone.rows]
        assert str(listed.error) == str(alone.error)


@pytest.mark.parametrize("names", ['["x"]', '["x", "y"]'])
@pytest.mark.parametrize("values", ["[-0,\n1.10E+999]", "[1e-3]", "[ ]", "1", "[[1],2]", '["1 2"]', '"];["', "[1,]"])
def test_numbers_keep_their_spelling_in_a_list(names: str, values: str) -> None:
    item = f'{{"device": "root.a.d", "timestamp": 5, "measurements": {names}, "values": {values}}}'
    alone, listed = (read_points(document.encode()) for document in (item, f"[{item}, {item}]"))
    assert listed.rows == 2 * alone.rows
    assert (listed.error is None) == (alone.error is None)
