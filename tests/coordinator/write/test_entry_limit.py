"""Inserts near the size limit of a log entry are split and stored in full. Only oversized rows are rejected."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.cluster.transport.failures import error_of, failure_of
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import ENTRY_BYTES_MAX, MIB
from iotdb_cluster.dialects import CURRENT_DIALECT, DEFAULT_DIALECT, Dialect
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, limit_exceeded, outcome_of, outcome_of_code
from iotdb_cluster.rpc.clients.replies import status_of
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

DOUBLE, TEXT = 4, 5
CELLS = ENTRY_BYTES_MAX // 16  # a time and a DOUBLE each


@pytest.fixture(scope="module")
def peer(cluster: Processes) -> Iterator[TranscriptSession]:
    session = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    yield session
    session.close()


def insert(peer: TranscriptSession, device: str, kinds: list[int], times: bytes, values: bytes, rows: int) -> Any:
    names = [f"s{position}" for position in range(len(kinds))]
    request = peer.types.TSInsertTabletReq(peer.session, device, names, values, times, kinds, rows)
    return peer.client.insertTablet(request)


@pytest.mark.parametrize("rows", [CELLS - 64, *range(CELLS - 12, CELLS + 3), CELLS + 64, 2 * CELLS + 1])
def test_tablet_near_the_entry_size_limit_is_stored_in_full(peer: TranscriptSession, rows: int) -> None:
    device = f"root.limit.d{rows}"
    times = np.arange(rows, dtype=">i8")
    values = times.astype(">f8") / 2
    status = insert(peer, device, [DOUBLE], times.tobytes(), values.tobytes(), rows)
    assert status.code == 200, status.message
    line = peer.run_sql(f"SELECT count(s0), sum(s0), first_value(s0), last_value(s0) FROM {device}")[1].split(" | ")
    assert int(line[0]) == rows
    assert [float(text) for text in line[1:]] == [rows * (rows - 1) / 4, 0.0, (rows - 1) / 2]


@pytest.mark.parametrize("over", [-200, -1, 0, 1, 200, MIB])
def test_strings_near_the_entry_size_limit_are_stored_in_full(peer: TranscriptSession, over: int) -> None:
    """A tablet of strings near the size limit of a log entry is stored in full.

    Four rows have 1 MB each, and a fifth brings the total to the limit.
    """
    device = f"root.limit.t{over + 1000}"
    sizes = [MIB - 100] * 4 + [max(1, 400 + over)]
    strings = [bytes([97 + position]) * size for position, size in enumerate(sizes)]
    values = b"".join(struct.pack(">i", len(text)) + text for text in strings)
    times = np.arange(len(strings), dtype=">i8").tobytes()
    status = insert(peer, device, [TEXT], times, values, len(strings))
    assert status.code == 200, status.message
    lines = peer.run_sql(f"SELECT s0 FROM {device}")[1:]
    assert [len(line.partition(" | ")[2]) - len("''") for line in lines] == sizes  # shown in quotes


def test_row_larger_than_a_log_entry_is_rejected_and_not_stored(peer: TranscriptSession) -> None:
    device, columns = "root.limit.wide", 5
    strings = [b"x" * MIB] * columns
    values = b"".join(struct.pack(">i", len(text)) + text for text in strings)
    status = insert(peer, device, [TEXT] * columns, np.zeros(1, ">i8").tobytes(), values, 1)
    assert status.code == 413
    assert f"a row of {device} has" in status.message
    assert len(peer.run_sql(f"SELECT * FROM {device}")) <= 1


def test_an_oversized_row_does_not_affect_the_other_rows(peer: TranscriptSession) -> None:
    values = b"".join(struct.pack(">i", len(text)) + text for text in (b"a", b"x" * 5 * MIB, b"b"))
    status = insert(peer, "root.limit.mixed", [TEXT], np.array([1, 1, 2], ">i8").tobytes(), values, 3)
    outcomes = [outcome_of_code(part.code, DEFAULT_DIALECT, part.message) for part in status.subStatus]
    assert outcomes == [WriteOutcome.STORED, WriteOutcome.REJECTED, WriteOutcome.STORED]
    assert peer.run_sql("SELECT s0 FROM root.limit.mixed")[1:] == ['1 | "a"', '2 | "b"']


@pytest.mark.parametrize(("dialect", "code"), [(DEFAULT_DIALECT, 413), (CURRENT_DIALECT, 606)])
def test_size_limit_errors_are_final_and_overload_errors_are_retryable(dialect: Dialect, code: int) -> None:
    overload = CallerError(Status.WRITE_PROCESS_REJECT, "busy")
    for error, outcome in (limit_exceeded("too large"), WriteOutcome.REJECTED), (overload, WriteOutcome.RETRYABLE):
        forwarded = error_of(failure_of(error))
        status = status_of(forwarded, dialect)
        assert (status.code, outcome_of(forwarded)) == (code, outcome)
        assert outcome_of_code(status.code, dialect, status.message, status.needRetry) is outcome
