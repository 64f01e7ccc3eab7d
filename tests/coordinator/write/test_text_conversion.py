"""Typed values that are written to TEXT and STRING columns. The texts are those that Apache IoTDB 2.0.12 stores."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import V0_12
from iotdb_cluster.rpc.handler import InsertKind
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, SqlSession

TEXTS: dict[ClientType, dict[Any, str]] = {
    ClientType.BOOLEAN: {True: "true"},
    ClientType.INT32: {7: "7"},
    ClientType.INT64: {8: "8"},
    ClientType.FLOAT: {0.1: "0.1", 1e-5: "1.0E-5"},
    ClientType.DOUBLE: {2.5: "2.5", 1e21: "1.0E21", math.nan: "NaN"},
    ClientType.TIMESTAMP: {1_704_067_200_000: "1704067200000"},
    ClientType.DATE: {20240229: "2024-02-29"},
    ClientType.BLOB: {"\xc3\xa9": "é"},  # a BLOB column has one character for each byte
}


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        SqlSession(trial)("CREATE DATABASE plant")
        yield trial


async def write(tree: SqlSession, device: str, kind: ClientType, cells: Sequence[Any], start: int = 0) -> None:
    times = np.arange(start, start + len(cells))
    tablet = Tablet(device, client_shape(("s",), (kind,)), times, [Column.of(kind.stored_type, cells)])
    await tree.service.handler.insert(tree.session, [tablet], InsertKind.TABLET)


@pytest.mark.parametrize("kind", TEXTS, ids=lambda kind: kind.name)
def test_values_of_any_type_are_stored_as_text(trial: Trial, kind: ClientType) -> None:
    tree = SqlSession(trial, tables=False)
    tables = SqlSession(trial)
    name = f"of_{kind.name}"
    tree(f"CREATE TIMESERIES root.texts.{name}.s STRING")
    tables(f"CREATE TABLE {name}(s TEXT)")
    for cells in ([None], [None, *TEXTS[kind]], [None, *TEXTS[kind]] * 1_001):
        trial.run(write(tree, f"root.texts.{name}", kind, cells))
        tables.insert(name, [("s", kind, FIELD)], list(enumerate(cells)))
        assert tree(f"SELECT s FROM root.texts.{name}") == [(TEXTS[kind][cell],) for cell in cells if cell is not None]
        assert tables(f"SELECT s FROM {name} ORDER BY time") == [(TEXTS[kind].get(cell),) for cell in cells]


def test_old_clients_do_not_get_a_cached_conversion(trial: Trial) -> None:
    tree = SqlSession(trial, tables=False)
    tree("CREATE TIMESERIES root.texts.old.s TEXT")
    trial.run(write(tree, "root.texts.old", ClientType.INT32, [1]))
    old = SqlSession(trial, tables=False, dialect=V0_12)
    old.session.sent_version = False
    with pytest.raises(CallerError, match="mismatch"):
        trial.run(write(old, "root.texts.old", ClientType.INT32, [2]))


def test_value_without_a_text_fails_only_its_own_call(trial: Trial) -> None:
    tree = SqlSession(trial, tables=False)
    tree("CREATE TIMESERIES root.texts.bad.s TEXT")
    trial.run(write(tree, "root.texts.bad", ClientType.BLOB, ["a"]))

    async def write_together() -> list[BaseException | None]:
        calls = (write(tree, "root.texts.bad", ClientType.BLOB, [cell], time) for time, cell in enumerate("abc\xffde"))
        return await asyncio.gather(*calls, return_exceptions=True)

    assert ["not UTF-8" in str(error) for error in trial.run(write_together()) if error] == [True]
    with pytest.raises(CallerError, match="DATE"):
        trial.run(write(tree, "root.texts.bad", ClientType.DATE, [20250431]))
    assert tree("SELECT s FROM root.texts.bad") == [(letter,) for letter in "abcde"]
