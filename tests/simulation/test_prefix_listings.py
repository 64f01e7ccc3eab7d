"""SHOW and COUNT of the 0.12 dialect, where a prefix means something other than the globs that it is sent as."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, node_name
from tests.support.simulated_cluster import Trial

SETUP = (
    *(f"SET STORAGE GROUP TO root.{name}" for name in ("a", "deep.x.one", "empty")),
    *(f"CREATE TIMESERIES root.a.{device}.v(volts) WITH DATATYPE=INT32" for device in ("d1", "d2")),
    "CREATE TIMESERIES root.a.d2.volts.peak WITH DATATYPE=INT32",  # hides the alias of root.a.d2.v
    "CREATE USER reader 'secret'",
    "GRANT USER reader PRIVILEGES 'READ_TIMESERIES' ON root.a.d1",
    "GRANT USER reader PRIVILEGES 'READ_TIMESERIES' ON root.empty",
)
MISSING = "does not"
# statement: (the rows of the administrator, those of the reader)
RESULTS: dict[str, tuple[Any, Any]] = {
    "COUNT TIMESERIES root.a": ([(3,)], [(1,)]),
    "COUNT TIMESERIES root.a.*.volts": ([(2,)], [(0,)]),
    "COUNT TIMESERIES root.a.*.volts GROUP BY LEVEL = 2": ([(b"root.a.d1", 1), (b"root.a.d2", 1)], []),
    "COUNT TIMESERIES root.a.d1.volts": (MISSING, [(0,)]),
    "COUNT TIMESERIES root.a.d*": (MISSING, [(0,)]),
    "COUNT TIMESERIES root.a.*.v*": ([(0,)], [(0,)]),
    "COUNT TIMESERIES root.a.d1.*.none": ([(0,)], [(0,)]),
    "COUNT TIMESERIES root.empty": ([(0,)], [(0,)]),
    "COUNT DEVICES root.a.d2": ([(2,)], [(0,)]),
    "COUNT DEVICES root.a.d*": ([(0,)], [(0,)]),
    "SHOW DEVICES root.a.d* LIMIT 2": ([(b"root.a.d1",), (b"root.a.d2",)], [(b"root.a.d1",)]),
    "SHOW CHILD PATHS root": ([(b"root.a",), (b"root.deep",), (b"root.empty",)], [(b"root.a",), (b"root.empty",)]),
    "SHOW STORAGE GROUP root.deep": ([(b"root.deep.x.one",)], []),
    "COUNT NODES root LEVEL = 1": ([(3,)], [(1,)]),
    "COUNT NODES root.a.*.volts LEVEL = 3": ([(1,)], [(0,)]),
    "COUNT NODES root.a.d1 LEVEL = 1": ([(0,)], [(0,)]),
    "COUNT NODES root.a LEVEL = 1000": ([(0,)], [(0,)]),
    "COUNT NODES root.a.none LEVEL = 2": (MISSING, [(0,)]),
}


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1) as trial:
        for statement in SETUP:
            trial.execute(statement)
        yield trial


@pytest.mark.parametrize("statement", RESULTS)
def test_a_prefix_has_the_results_of_0_12(trial: Trial, statement: str) -> None:
    for user, password, expected in zip(("root", "reader"), ("root", "secret"), RESULTS[statement], strict=True):
        client = SimulatedClient(trial.world, node_name(2), CLIENT_PORT, user=user, password=password)
        if expected == MISSING:
            with pytest.raises(CallerError, match=MISSING):
                trial.run(client.query(statement))
        else:
            assert [cells for _, cells in trial.run(client.query(statement))] == expected, user
        client.disconnect()
