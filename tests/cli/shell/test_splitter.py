"""Where the shell ends a statement, without a server."""

import re
from collections.abc import Iterator
from itertools import product

import pytest

from iotdb_cluster.cli.shell.splitter import (
    NestedComment,
    is_incomplete,
    join_scripts,
    lacks_semicolon,
    split_lines,
    split_statements,
)
from iotdb_cluster.dialects import V1_0
from iotdb_cluster.sql.parser import current_parser, legacy_parser
from iotdb_cluster.tables.parsing.parser import table_parser

ONE_LINERS = """\
SELECT 1
SELECT count(*) > (SELECT 0) FROM m
select * from root.a.*
WITH c(n) AS (SELECT 1) SELECT * FROM c
TABLE m
EXPLAIN ANALYZE SELECT * FROM m
INSERT INTO m(time, kw) VALUES (1, 2)
INSERT INTO m2 SELECT * FROM m
UPDATE "m" SET kw = 0
DELETE FROM m
DELETE FROM root.a.** WHERE time < 5
DELETE DEVICES FROM m WHERE meter IN ('a', 'b')
DELETE TIMESERIES root.a.b
DROP TABLE IF EXISTS m
ALTER TABLE m DROP COLUMN kw
ALTER MATERIALIZED VIEW v FREEZE BEFORE 2026-01-01
CREATE TABLE m (meter TAG, import DOUBLE)
CREATE OR REPLACE VIEW v AS SELECT * FROM m
COMMENT ON TABLE m IS 'x'
SHOW TABLES IN g
DESC g.m DETAILS
USE g
FLUSH
FLUSH root.a, root.b TRUE ON CLUSTER
FLUSH LINK center
FULL MERGE
MERGE
SET TTL TO root.a 1000
SET SQL_DIALECT = TABLE
GRANT SELECT ON m TO USER ann
PREPARE p AS DELETE FROM m WHERE meter = ?
EXECUTE p USING 'a'
DISCARD MQTT MESSAGES
KILL QUERY
LOAD CONFIGURATION -GLOBAL
BEGIN
START TRANSACTION
ROLLBACK
set time_zone=+08:00
import /data/*.csv
help
quit"""


def split(text: str, tables: bool = True) -> list[str]:
    return list(split_statements(split_lines(text), V1_0, tables=tables))


@pytest.mark.parametrize("separator", ["\n", "\n\n", " -- it's; here\n", "\n--a; b\n", "\n/* ; */\n"])
def test_statements_on_a_line_each_need_no_semicolons(separator: str) -> None:
    for first, second in product(ONE_LINERS.splitlines(), repeat=2):
        statements = [first, second, "SHOW VERSION"]
        assert split(separator.join(statements)) == statements


def test_every_statement_of_the_grammars_ends_a_delete() -> None:
    samples = {"NAME": "x", "ID": "x", "STRING": "'x'", "SINGLE_QUOTED": "'x'", "ROOT": "root.x", "_OR": "OR REPLACE"}
    endings = {"SELECT": " FROM m", "UPDATE": " SET a = 1", "DESC": "", "USE": "", "FLUSH": ""}
    openings = set()
    for parser in (table_parser(), current_parser(), legacy_parser()):
        states = parser.parse_interactive("").parser_state.parse_conf
        for first, (_, state) in states.states[states.start_state].items():
            if re.fullmatch(r"_(?!ONLY)[A-Z]+", first) and state in states.states:  # others reduce an empty rule
                seconds = [name for name in states.states[state] if re.fullmatch(r"_[A-Z_]+", name) or name in samples]
                openings |= {(first[1:], samples.get(name, name[1:])) for name in seconds}
    assert len(openings) > 150
    for first, second in openings:
        if second not in ("SEMICOLON", "LPAR") and (first not in endings or second in ("x", "root.x")):
            statement = f"{first} {second}{endings.get(first, ' y')}"
            assert split(f"DELETE FROM m\n{statement}") == ["DELETE FROM m", statement]


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM m\n\nWHERE meter = 'm7'",
        "DELETE FROM m\nWERE meter = 'm7'",
        "DELETE FROM m\nx WHERE x.meter = 'm7'",
        "DELETE FROM m\nlist\nWHERE list.meter = 'm7'",
        "DELETE FROM m WHERE kw > 1\n\nAND meter = 'm7'",
        "DELETE FROM m WHERE kw > 1\nEND\nmeter = 'm7'",
        "DELETE FROM m WHERE ok\nUS NULL",
        "DELETE FROM m\nSELECT abs(kw) * 2 > 5",
        "DELETE FROM m\nSELECT kw IN (SELECT kw FROM m2)",
        "DELETE FROM m\nquit\nmeter\n=\n'm7'",
        "DELETE FROM m WHERE EXISTS\n\n(SELECT 1)",
        "DELETE FROM m --old; new\nWHERE meter = 'm7'",
        "DELETE FROM m /* it's -- ;\nDROP TABLE m; */ WHERE meter = 'm7'",
        "DELETE FROM m /* never closed\nWHERE meter = 'm7';\nSHOW TABLES",
        "DELETE FROM m WHERE kw > 1 AND\nimport > 0 AND meter = 'a;b'",
        "DELETE\n\nFROM m",
        "UPDATE m\nSET kw = 0\n\nFROM other WHERE other.meter = m.meter",
        "ALTER TABLE m\nDROP COLUMN kw",
        "ALTER TIMESERIES root.a.b\nDROP unit",
        "DROP\nTABLE m",
        "DROP TABLE m\nDROP COLUMN kw",
        "DISCARD MQTT MESSAGES\n\nFOR USER ann",
        "KILL QUERY\n5",
        "PREPARE p\nAS\nDELETE FROM m",
        "EXPLAN ANALYSE\nDELETE FROM m",
        "INSERT INTO m2\nSELECT * FROM m\nWERE kw > 1",
        "INSERT INTO m(time)\n\nVALUES (1)\n, (2)",
        "SELECT kw INTO root.b(kw) FROM root.a\nLIMT 1",
        "SELECT kw\n\nFROM m\n\nWERE kw > 1\nORDER BY kw\nDESC\nLIMIT 1",
    ],
)
def test_a_statement_is_not_cut_short(statement: str) -> None:
    assert split(statement) == [statement]
    assert split(f"SHOW VERSION\n{statement}") == ["SHOW VERSION", statement]


@pytest.mark.parametrize("mistake", ["nonsense", "SELEC 1", "INSRT INTO m VALUES (1)", "DELET FROM m", "# note"])
@pytest.mark.parametrize(
    "harmless",
    [
        "SELECT * FROM m",
        "SHOW TABLES",
        "INSERT INTO m VALUES (1)",
        "CREATE TABLE m (a TAG)",
        "CREATE DATABASE g",
        "USE g",
    ],
)
def test_a_mistyped_line_does_not_take_a_harmless_statement_with_it(harmless: str, mistake: str) -> None:
    assert split(f"{harmless}\n{mistake}\n{harmless}") == [harmless, mistake, harmless]


@pytest.mark.parametrize("query", ["FROM m", "VALUES (1)", "(SELECT 1)"])
@pytest.mark.parametrize("first", ["DELETE FROM m", "SHOW TABLES", "SELECT * FROM m"])
def test_a_query_that_looks_like_a_clause_begins_after_an_empty_line(first: str, query: str) -> None:
    assert split(f"{first}\n\n{query}") == [first, query]
    assert split(f"{first}\n{query}") == [f"{first}\n{query}"]


@pytest.mark.parametrize("tables", [True, False])
@pytest.mark.parametrize(
    "comment", ["/*\nDELETE FROM a;\nDELETE FROM b;\n*/", "/* /* old; DROP TABLE a; */", "--SHOW x; DROP TABLE a"]
)
def test_statements_in_comments_do_not_run(comment: str, tables: bool) -> None:
    assert split(f"SHOW VERSION\n{comment}\nSHOW QUERIES", tables) == ["SHOW VERSION", "SHOW QUERIES"]


@pytest.mark.parametrize("tables", [True, False])
@pytest.mark.parametrize("text", ["/* /* old */ DROP TABLE a; */", "/*\nFLUSH; /* old */\nDROP TABLE a;\nFLUSH;\n*/"])
def test_nothing_runs_from_a_comment_that_was_meant_to_nest(text: str, tables: bool) -> None:
    statements = split_statements(split_lines(f"SHOW VERSION;\n{text}"), V1_0, tables=tables, is_pipe=True)
    assert next(statements) == "SHOW VERSION"
    with pytest.raises(NestedComment):
        next(statements)


def test_names_and_formulas_of_the_tree_are_not_comments() -> None:
    statements = ["DELETE FROM root.a--b", "SELECT */*, a /*, a --b FROM root.a", "DELETE FROM root.a WHERE time > --1"]
    assert split(";".join(statements), tables=False) == statements
    assert split("SET SQL_DIALECT=TABLE\nDELETE FROM m--a;\nWHERE ok", tables=False)[1:] == [
        "DELETE FROM m--a;\nWHERE ok"
    ]


def test_a_carriage_return_ends_a_comment_but_stays_in_a_string() -> None:
    assert list(split_statements(["DELETE FROM m -- one\rWHERE a = '\r'\r"])) == ["DELETE FROM m \nWHERE a = '\r'"]


@pytest.mark.parametrize(
    "lines",
    [
        ["DELETE FROM m;"],
        ["INSERT INTO m VALUES (1)", ""],
        ["SHOW TABLES", "SELECT 1"],
        ["SELECT * FROM m", ""],
        ["CREATE DATABASE d", ""],
    ],
)
def test_a_statement_of_a_pipe_does_not_wait_for_more_input(lines: list[str]) -> None:
    def pipe() -> Iterator[str]:
        yield from lines
        raise AssertionError("the splitter waits")

    assert next(split_statements(pipe(), is_pipe=True)) == lines[0].rstrip(";")


@pytest.mark.parametrize(
    "text", ["DELETE FROM m\n\nWHERE ok", "INSERT INTO m SELECT * FROM n\n\nWHERE ok", "EXPLAIN\n\nDELETE FROM m"]
)
def test_an_empty_line_in_a_pipe_ends_only_a_harmless_statement(text: str) -> None:
    assert list(split_statements(split_lines(text), V1_0, tables=True, is_pipe=True)) == [text]


def test_an_argument_that_is_no_statement_continues_the_one_before() -> None:
    scripts = [["DELETE FROM m"], ["WHERE ok"], ["SHOW 'open"], ["FROM m"]]
    assert join_scripts(scripts, V1_0, tables=True) == [["DELETE FROM m", "", "WHERE ok"], *scripts[2:]]


def test_only_a_semicolon_ends_a_typed_delete_or_update() -> None:
    waiting = ["delete from m", "SHOW TABLES\nUPDATE m SET a = ';'\n\n", "DELETE FROM m -- ;", "DELETE FROM m\nquit"]
    ended = ["", "DELETE FROM m\n;", "DELETE FROM m; -- done", "DELETE FROM m; SHOW TABLES", "DROP TABLE m"]
    assert [text for text in waiting + ended if lacks_semicolon(text, V1_0, tables=True)] == waiting
    assert is_incomplete("SHOW TABLES /* ;", V1_0, tables=True)
