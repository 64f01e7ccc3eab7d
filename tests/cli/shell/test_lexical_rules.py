"""The server, the shells and the console agree on where strings, comments and statements end."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from iotdb_cluster.cli.shell.history import may_be_saved
from iotdb_cluster.cli.shell.splitter import split_lines, split_statements
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects import DIALECTS_BY_NAME, V1_0
from iotdb_cluster.server.postgres.tokens import split_statements as split_postgres
from iotdb_cluster.sql.parser import parse
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.parse.literals import split_statement
from iotdb_cluster.tables.parsing.parser import is_allowed_in_tree_session, parse_statement
from tests.support.browser import NEEDS_CHROMIUM, console_tab
from tests.support.processes import Processes

SCRIPTS = 300
CONTEXT = ParseContext()
V0_12 = DIALECTS_BY_NAME["0.12"]
PIECES = ["'", '"', "`", ";", "--", " -- ", "/*", " /* ", "*/", "\\", "$", "$$", "$a$", "E'", "(", "\n", " ", "x", "ü"]

# In these statements, S stands for a string and N for a quoted name.
TABLE_STATEMENTS = [
    "SELECT S , N FROM m WHERE note = S",
    "INSERT INTO m ( time , note ) VALUES ( 1 , S ) , ( 2 , S )",
    "UPDATE m SET note = S WHERE dev = S",
    "DELETE FROM m WHERE dev = S AND N > 1",
    "COMMENT ON TABLE m IS S",
    "EXECUTE p USING S , 2 , S",
    "CREATE USER anna S",
]
TREE_STATEMENTS = [
    "INSERT INTO root.a.b ( time , note ) VALUES ( 1 , S )",
    "SELECT note FROM root.a.b WHERE note = S",
    "DELETE FROM root.a.b WHERE time < 5",
    "SHOW TIMESERIES root.a",
]
OTHER_TREE_STATEMENTS = ["SELECT a --1 , b /*, c --d FROM root.a", "SELECT N FROM root.a WHERE note = S"]
TABLE_STATEMENT_IN_TREE = "PREVIEW MQTT RULE TOPIC 'a/{dev}' INTO d.m FOR 'a/b' PAYLOAD S"


class Script(NamedTuple):
    """A text, and each of its statements as written and in a plain form without comments and unusual quotes."""

    text: str
    written: list[str]
    plain: list[str]


def noise(rng: random.Random, *excluded: str) -> str:
    while True:
        text = "".join(rng.choices(PIECES, k=rng.randint(1, 6)))
        if not any(part in text for part in excluded):
            return text


def doubled(text: str, quote: str) -> str:
    return quote + text.replace(quote, 2 * quote) + quote


def escaped(text: str, quote: str) -> str:
    return quote + text.replace("\\", "\\\\").replace(quote, "\\" + quote) + quote


def table_string(rng: random.Random, is_password: bool) -> tuple[str, str]:
    text = f"pass{noise(rng, ' ', chr(10))}" if is_password else noise(rng)
    forms = [doubled(text, "'"), rng.choice("eE") + escaped(text, "'")]
    forms += [f"{tag}{text}{tag}" for tag in ("$$", "$a$", "$A$") if (text + tag).index(tag) == len(text)]
    return rng.choice(forms), forms[0]


def gap(rng: random.Random, has_table_rules: bool, nests: bool) -> str:
    space = rng.choice(["", " "]) if has_table_rules else " "
    block = noise(rng, "*/", "/*") if nests else noise(rng, "*/")
    inner = "/* ' */" if nests and rng.random() < 0.5 else ""
    line = noise(rng, "\n") + rng.choice(["\n", "\r\n", "\r"])
    return rng.choice([" ", " ", "\n", f"{space}--{space}{line}", f"{space}/*{space}{block} {inner}*/{space}"])


def script_of(rng: random.Random, dialect: str) -> Script:
    forms = {
        "table": TABLE_STATEMENTS,
        "postgres": TABLE_STATEMENTS,
        "tree": [*TREE_STATEMENTS, *OTHER_TREE_STATEMENTS, TABLE_STATEMENT_IN_TREE],
        "0.12": TREE_STATEMENTS,
    }[dialect]
    written, plain = [], []
    for form in rng.choices(forms, k=rng.randint(1, 4)):
        has_table_rules = dialect in ("table", "postgres") or form == TABLE_STATEMENT_IN_TREE
        text = bare = ""
        for position, word in enumerate(form.split()):
            simple = word
            if word == "S" and has_table_rules:
                word, simple = table_string(rng, "USER" in form)
            elif word == "S":
                word = simple = (escaped if dialect == "0.12" else doubled)(noise(rng), rng.choice("'\""))
            elif word == "N":
                word = simple = doubled(f"n{noise(rng)}", '"' if has_table_rules else "`")
            is_fixed = position < 2 or form == OTHER_TREE_STATEMENTS[0]  # the first words select the parser
            text += (" " if is_fixed else gap(rng, has_table_rules, dialect == "postgres")) + word
            bare += f" {simple}"
        written.append(text.strip())
        plain.append(bare.strip())
    separators = [f";{gap(rng, False, dialect == 'postgres')}" for _ in written]
    return Script("".join(map(str.__add__, written, separators)), written, plain)


def scripts(dialect: str) -> Iterator[Script]:
    rng = random.Random(dialect)
    return (script_of(rng, dialect) for _ in range(SCRIPTS))


def table_meaning(text: str) -> object:
    """Return what the server reads. Queries and the expressions of other statements go to the lexer of queries."""
    statement: Any = parse_statement(text, CONTEXT, "d")
    if type(statement).__name__ == "TreeStatement":
        return parse(statement.text, CONTEXT, V1_0)
    query = split_statement(text) if text.startswith(("SELECT", "UPDATE", "DELETE")) else None
    return statement if query is None else (type(statement), query.shape.replace(" ", ""), query.literals)


def tree_meaning(text: str) -> object:
    return table_meaning(text) if is_allowed_in_tree_session(text) else parse(text, CONTEXT, V1_0)


MEANINGS: dict[str, Callable[[str], object]] = {
    "table": table_meaning,
    "tree": tree_meaning,
    "0.12": lambda text: parse(text, CONTEXT, V0_12),
}


def assert_means_the_same(statements: list[str], script: Script, dialect: str) -> None:
    meaning = MEANINGS[dialect]
    assert list(map(meaning, statements)) == list(map(meaning, script.plain)), script.text


def test_the_server_reads_comments_and_all_strings_of_a_table_session() -> None:
    for script in scripts("table"):
        assert_means_the_same(script.written, script, "table")


def test_the_postgres_port_splits_a_script() -> None:
    def values(text: str) -> list[list[str]]:
        return [[stream.peek(index).value for index in range(len(stream.values()))] for stream in split_postgres(text)]

    for script in scripts("postgres"):
        assert values(script.text) == [values(text)[0] for text in script.plain], script.text


@pytest.mark.parametrize(
    ("dialect", "shell_dialect"), [("table", V1_0), ("table", V0_12), ("tree", V1_0), ("0.12", V0_12)], ids=str
)
def test_the_shells_send_what_the_script_means(dialect: str, shell_dialect: Any) -> None:
    for script in scripts(dialect):
        statements = split_statements(split_lines(script.text), shell_dialect, tables=dialect == "table")
        assert_means_the_same(list(statements), script, dialect)


@pytest.mark.parametrize("rest", ["$$a", "$x$a$X$", "E'a\\'", "'a''", "1 /* WHERE dev = 'a'"])
def test_an_update_with_an_open_string_or_comment_is_refused(rest: str) -> None:
    (statement,) = split_statements([f"UPDATE m SET note = {rest}; SHOW TABLES"], V1_0, tables=True)
    with pytest.raises(CallerError, match="unexpected"):
        parse_statement(statement, CONTEXT, "d")


FAILED_INPUT = {  # whether a history may keep it
    "SELECT kww FROM m WHERE site = 'a' AND note LIKE $$b%$$": True,
    "INSERT INTO m(time, \"Note\") VALUES (1, 'a')": True,
    "SELECT * FROM m\nALTR USR anna SET PASWORD fern77": False,
    "SELECT * FROM m ALTR USR anna SET PASWORD 'fern-77'": False,
    'SELECT 1 CRATE USR "anna" $$fern-77$$': False,
    'DELETE FROM m WHERE a = 1 CRATE USR anna "fern-77"': False,
}


def test_the_shell_keeps_no_password_that_follows_a_query() -> None:
    assert {text: may_be_saved(text, has_succeeded=False) for text in FAILED_INPUT} == FAILED_INPUT


@pytest.mark.slow
@NEEDS_CHROMIUM
def test_the_console_sends_what_the_script_means_and_keeps_no_password(tmp_path: Path) -> None:
    split = """async ([texts, database]) => {
      const { split } = await import('./query/statements.js');
      return texts.map((text) => split(text, database ?? undefined, 0).map(({ sql }) => sql));
    }"""
    is_kept = """async (texts) => {
      const { canBeShared, isSafeIfFailed } = await import('./query/history.js');
      return texts.map((sql) => isSafeIfFailed({ sql, database: 'd' }) || canBeShared([{ sql, database: 'd' }]));
    }"""
    with Processes(tmp_path, nodes=1) as node, console_tab(int(node.member(1).web_port)) as tab:
        for dialect, database in (("table", "d"), ("tree", None)):
            cases = list(scripts(dialect))
            results = tab.evaluate(split, [[script.text for script in cases], database])
            for script, statements in zip(cases, results, strict=True):
                assert_means_the_same(statements, script, dialect)
        assert tab.evaluate(is_kept, list(FAILED_INPUT)) == list(FAILED_INPUT.values())
