"""Conditions on text give the same rows whether or not storage tests their patterns."""

import random
import re
from unittest.mock import patch

import pytest

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.storage import describe_chunk_file
from iotdb_cluster.tables.scans import fragment_scans
from tests.support.memory_tables import MemoryTables
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

STRINGS = ["", "ok", "OK", "o\u212a", "50%", "50 of 60", "a_b", "axb", "a\\b", "größe", "GRÖSSE", "two\nlines", None]
PUSHED = r"""
s = ''
s IN ('ok', 'größe', 'a', 'b', 'c', 'd')
s LIKE '50%'
s LIKE '%!%' ESCAPE '!'
s LIKE 'a\_b'
s LIKE 'a\b'
s LIKE 'a!_b' ESCAPE '!'
s LIKE 'gr__e'
s LIKE 'two_lines'
s ILIKE 'ok'
s ILIKE 'GRÖ%'
s ~ 'ox?k|^50 '
s ~* 'k$'
starts_with(s, 'a') AND s LIKE '%b'
s = 'ok' OR s LIKE '%ß%'
strpos(s, 'of') > 0
1 <= position('ö' IN s)
strpos(s, 'b') <> 0
upper(s) LIKE 'O%'
lower(s) LIKE '%k'
lower(s) = 'ok'
upper(s) IN ('OK', 'GRÖSSE')
lower(s) ~ 'grö'
strpos(upper(s), 'OF') > 0
""".strip().splitlines()
NOT_PUSHED = r"""
s NOT LIKE '50%'
s !~ 'ok'
s <> 'ok'
s LIKE '%'
s ~ '(ok)?'
s = 'ok' OR n = 4
strpos(s, 'of') >= 0
strpos(s, 'k') < 2
strpos(s, '') > 0
NOT starts_with(s, 'a')
starts_with('okay', s)
upper(s) NOT LIKE 'O%'
lower(s) <> 'ok'
lower(s) IN ('ok', s)
lower(s || 'k') LIKE '%kk'
lower(s) LIKE 'ö%'
coalesce(s, 'ok') = 'ok'
""".strip().splitlines()


@pytest.mark.parametrize("dialect", ["table", "postgres"])
def test_patterns_keep_the_result_in_both_dialects(dialect: str) -> None:
    tables = MemoryTables().create("m", "n INT64, s STRING", [(n, n, text) for n, text in enumerate(STRINGS)])
    query = tables.query if dialect == "table" else tables.postgres_query
    for condition in (*PUSHED, *NOT_PUSHED):
        text = f"SELECT n FROM m WHERE {condition} ORDER BY n"
        assert query(text) == query(text, pushdown=False), condition
        plan = str(query(f"EXPLAIN {text}")[1])
        assert ("Pushed text patterns" in plan) == (condition in PUSHED), condition


def test_like_agrees_with_a_regular_expression_for_each_shape_of_pattern() -> None:
    tables = MemoryTables().create("m", "n INT64, s STRING", [(n, n, text) for n, text in enumerate(STRINGS)])
    for pattern in ("%o%", "o%", "%k", "ok", "%%b", "%", "", "%a_b%", "%5%6%", "%!%%", "50!%", "%ß%", "%\\%"):
        parts = re.findall("!?.", pattern)
        regex = "".join({"%": ".*", "_": "."}.get(part) or re.escape(part[-1]) for part in parts)
        expected = [(None if text is None else bool(re.fullmatch(regex, text, re.DOTALL)),) for text in STRINGS]
        assert tables.query(f"SELECT s LIKE '{pattern}' ESCAPE '!' FROM m ORDER BY n")[1] == expected, pattern


def test_a_cached_plan_gets_the_patterns_of_each_execution() -> None:
    tables = MemoryTables().create("m", "n INT64, s STRING", [(n, n, text) for n, text in enumerate(STRINGS)])
    for pattern, position in (("o%", 1), ("%", 0), ("a_b", 2), ("%b", 0), ("ok", 1)):
        text = f"SELECT n FROM m WHERE s LIKE '{pattern}' AND strpos(s, '{pattern[0]}') >= {position} ORDER BY n"
        assert tables.query(text) == tables.query(text, pushdown=False), text


def test_stored_text_is_filtered() -> None:
    rng = random.Random(1)
    columns = [("k", ClientType.STRING, TAG), ("s", ClientType.STRING, FIELD), ("n", ClientType.INT64, FIELD)]
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql.insert("m", columns, [(n, f"k{n % 7}", rng.choice(STRINGS), n % 9) for n in range(2_000)])
        sql("ALTER TABLE m ADD COLUMN raw BLOB FIELD")
        sql("INSERT INTO m (time, k, s, raw) VALUES (3, 'k3', 'ok', X'FF6F6B'), (4, 'k4', NULL, X'6F6B')")
        sql("FLUSH")
        sql.insert("m", columns, [(n, f"k{n % 7}", rng.choice(STRINGS), 1) for n in range(0, 2_500, 14)])
        sql("UPDATE m SET s = '50%' WHERE k = 'k1' AND time < 300")
        sql("DELETE FROM m WHERE k = 'k2' AND time > 1500")
        model = MemoryTables().create("m", "n INT64, s STRING", sql("SELECT time, n, s FROM m"))
        with patch.object(fragment_scans, "FragmentRequest", wraps=fragment_scans.FragmentRequest) as requests:
            for condition in PUSHED:
                text = f"SELECT count(*), sum(n), min(time) FROM m WHERE {condition}"
                assert sql(text) == model.query(text, pushdown=False)[1], condition
        assert {bool(call.args[0].patterns) for call in requests.call_args_list} == {True}
        stores = [machine.data.store for machine in trial.nodes[1].context.machines.values()]
        facts = [
            fact
            for store in stores
            for shard in store.shards()
            for info in store.files_of(shard)
            for fact in describe_chunk_file(store.files, info.path, check=True)
        ]
        assert any("filter_bytes" in fact for fact in facts)
        assert sql("SELECT time FROM m WHERE raw = X'FF6F6B' AND s LIKE 'o%'") == [(3,)]
        assert sql("SELECT time FROM m WHERE raw IN (X'6F6B', X'FF')") == [(4,)]
