"""Quoted names and strings come back unchanged from the parsers of both dialects."""

import pytest
from hypothesis import given, settings
from sqlglot import exp

from iotdb_cluster.cli.shell.splitter import split_lines, split_statements
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.sql_names import RESERVED_WORDS, sql_name, tree_name
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.table_sql.parse.parser import QueryParser, QueryTokenizer
from iotdb_cluster.tables.parsing.parser import table_parser
from tests.support.hostile_text import HOSTILE_TEXT, parse_query, parse_table_statement, parse_tree_statement


def test_ordinary_names_have_no_quotes() -> None:
    assert sql_name("plant", "meter_7") == "plant.meter_7"
    assert sql_name("Plant", "select") == '"Plant"."select"'
    assert tree_name("Anna") == "Anna"


@given(HOSTILE_TEXT, HOSTILE_TEXT)
@settings(max_examples=200, deadline=None)
def test_a_statement_names_exactly_its_table(database: str, table: str) -> None:
    change = parse_table_statement(f"DROP TABLE {sql_name(database, table)}").change
    assert (change.database, change.table) == (database.lower(), table.lower())


@given(HOSTILE_TEXT)
@settings(max_examples=200, deadline=None)
def test_a_statement_names_exactly_its_user_in_both_dialects(user: str) -> None:
    assert parse_tree_statement(f"DROP USER {tree_name(user)}").user == user
    for name in (sql_name(user), tree_name(user)):
        assert parse_tree_statement(parse_table_statement(f"DROP USER {name}").text).user == user


@given(HOSTILE_TEXT)
@settings(max_examples=200, deadline=None)
def test_a_string_is_unchanged(text: str) -> None:
    assert parse_table_statement(f"COMMENT ON TABLE d.t IS {quote_string(text)}").change.comment == text


@given(HOSTILE_TEXT.map(printable))
@settings(max_examples=200, deadline=None)
def test_the_shell_takes_a_pasted_suggestion_for_one_statement(name: str) -> None:
    for text, tables in ((f"DROP USER {tree_name(name)}", False), (f"DROP TABLE {sql_name(name)}", True)):
        assert list(split_statements(split_lines(f"{text};"), CURRENT_DIALECT, tables=tables)) == [text]


def test_words_that_the_grammar_could_take_for_keywords_are_reserved() -> None:
    states = table_parser().parser.parser.parser.parse_table.states.values()
    terminals = {name for state in states if "NAME" in state for name in state if name[0] == "_" and name.isupper()}
    assert {name[1:].lower() for name in terminals} - RESERVED_WORDS == {"comma", "lpar", "rpar", "semicolon", "time"}


@pytest.mark.parametrize("template", ["SELECT {0}, 1 FROM {0}.{0} WHERE {0} = 1 GROUP BY {0}", "SELECT {0} FROM {0}"])
def test_a_query_can_name_a_column_after_any_keyword(template: str) -> None:
    keywords = [*QueryTokenizer.KEYWORDS, *QueryParser.NO_PAREN_FUNCTION_PARSERS]
    for word in {word.lower() for keyword in keywords for word in keyword.split() if word.isidentifier()}:
        query = parse_query(template.format(sql_name(word)))
        assert [name.name for name in query.find_all(exp.Identifier)] == [word] * template.count("{0}")
