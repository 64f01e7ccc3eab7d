"""EXPLAIN ANALYZE reports the pages that a query decodes, the paths that it takes, and its fallbacks."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from unittest.mock import patch

import pytest

from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.storage import describe_chunk_file
from iotdb_cluster.storage.chunk.pages import PageReader
from iotdb_cluster.storage.maintenance.scheduler import CompactionScheduler
from tests.query.test_statistics import SHARD_TICKS, TICK, History, queries
from tests.simulator.thresholds import preset, use_thresholds
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@contextmanager
def loaded_history(seed: int, old_share: float = 0) -> Iterator[History]:
    with (
        use_thresholds(preset("statistics")),
        Trial(seed, nodes=1, replication=1, partition_interval_ms=SHARD_TICKS * TICK) as trial,
    ):
        history = History(trial, seed, old_share)
        history.load()
        yield history


def analyzed(session: SqlSession, text: str) -> str:
    return "\n".join(row[-1] for row in session(f"EXPLAIN ANALYZE {text}"))


def paths_of(session: SqlSession, text: str) -> set[str]:
    (line,) = re.findall("Read by: (.*)", analyzed(session, text))
    return set(line.split(", "))


def cursor_queries(history: History) -> Iterator[tuple[SqlSession, str]]:
    middle = history.time(90)
    for devices in ("d1", "*"):
        yield history.tree, f"SELECT k, x FROM root.t.{devices}"
        yield history.tree, f"SELECT k FROM root.t.{devices} ORDER BY TIME DESC LIMIT 3"
        yield history.tree, f"SELECT LAST x FROM root.t.{devices} WHERE time < {middle}"
    yield history.table, "SELECT time, x FROM m WHERE device = 'd2' ORDER BY time DESC LIMIT 5"
    yield history.table, f"SELECT count(*) FROM m WHERE time > {middle}"


@pytest.mark.slow
@pytest.mark.parametrize("old_share", [0, 0.5])
def test_a_query_reports_every_page_that_it_reads_from_a_file(old_share: float) -> None:
    @cache
    def subjects(pages: PageReader) -> dict[int, str]:
        """Return the line that reports each page of a file, by its offset."""
        facts = (fact for fact in describe_chunk_file(pages.files, pages.path) if fact["what"] == "page")
        return {
            fact["offset"]: "Timestamps" if fact["of"] == "times" else "Pages"
            for fact in facts
            if " " not in fact["of"]
        }

    total: Counter[str | None] = Counter()
    with loaded_history(3, old_share) as history, patch.object(CompactionScheduler, "pick", return_value=None):
        history.disturb()
        for session, text in [*queries(history), *cursor_queries(history)]:
            clear_caches()
            with patch.object(PageReader, "read", autospec=True, side_effect=PageReader.read) as read:
                plan = analyzed(session, text.format(""))
            places = {call.args[:2] for call in read.call_args_list}
            counts = Counter(subjects(pages).get(offset) for pages, offset in places)
            reported = dict(re.findall(r"(Pages|Timestamps): (\d+)", plan))
            for subject in ("Pages", "Timestamps"):
                assert int(reported.get(subject, 0)) >= counts[subject], f"{text}\n{plan}"
                assert "Read by: " in plan or not counts[subject], text
            total += counts
    assert min(total["Pages"], total["Timestamps"]) > 100


def test_each_read_path_and_fallback_is_named() -> None:
    with loaded_history(1) as history:
        tree, table = history.tree, history.table
        assert paths_of(table, "SELECT device, sum(k) FROM m GROUP BY 1") == {"summaries"}
        assert paths_of(table, "SELECT device, count(*) FROM m GROUP BY 1") == {"index counts"}
        assert paths_of(table, "SELECT sum(k * f) FROM m") == {"rows"}
        assert paths_of(tree, "SELECT k FROM root.t.d1") == {"cursors"}
        assert paths_of(tree, "SELECT LAST k FROM root.t.d1") == {"latest points"}
        assert paths_of(tree, "SELECT k FROM root.t.* ORDER BY TIME DESC LIMIT 2 ALIGN BY DEVICE") >= {"end rows"}
        windows = "SELECT date_bin({}, time), sum(k) FROM m GROUP BY 1"
        assert "Fallback" not in analyzed(table, windows.format("40h"))
        assert "Fallback: the windows are sparse" in analyzed(table, windows.format("1ms"))
        history.old_share = 1
        history.write({"d0": list(range(10))})
        history.flush()
        assert paths_of(table, "SELECT sum(k * f) FROM m") >= {"merged rows", "old-format files"}


def test_a_tally_reports_its_rows_and_classes() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        for statement in ("CREATE DATABASE p", "USE p", "CREATE TABLE t (device TAG, state INT32)"):
            sql(statement)
        sql("INSERT INTO t VALUES " + ", ".join(f"({time}, 'd', {time % 3})" for time in range(6_000)))
        assert "Tallies: 3 classes, 6000 rows" in analyzed(sql, "SELECT state, count(*) FROM t GROUP BY 1")
        assert "Tallies" not in analyzed(sql, "SELECT count(*) FROM t")
