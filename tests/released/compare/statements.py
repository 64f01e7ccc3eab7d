"""Scripts of statements in all dialects: from the generators of the other tests, and from lenient.toml."""

import itertools
import re
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.query.scripts import Script
from tests.query.tree_scripts import TreeScript
from tests.released.compare.outcomes import Outcome
from tests.released.compare.sessions import open_session
from tests.released.compare.versions import Installation
from tests.table_sql.postgres.dataset import DEFINITIONS, ZONES, make_rows, table_statements
from tests.table_sql.postgres.generator import GeneratedQuery, generate

STATEMENTS_PER_DIALECT = 50  # in a round, which has its own data
STATEMENTS_PER_ROUND = 4 * STATEMENTS_PER_DIALECT


class Step(NamedTuple):
    """A statement, and a query that reads its effect. A step of the setup must succeed, and is not compared."""

    dialect: str
    query: GeneratedQuery
    read_back: str = ""
    is_setup: bool = False


class StatementScript(NamedTuple):
    database: str
    zone: str
    steps: list[Step]


def _setup(dialect: str, *statements: str) -> list[Step]:
    return [Step(dialect, GeneratedQuery(text), is_setup=True) for text in statements]


def _table_script(seed: int) -> StatementScript:
    steps = _setup("table", f"CREATE TABLE target ({DEFINITIONS['readings']})", *table_statements(make_rows(seed)))
    for number in range(2 * STATEMENTS_PER_DIALECT):
        dialect = "table" if number % 2 else "postgres"
        query = generate(seed, number, dialect, "statement")
        if view := re.match(r"CREATE (.*?VIEW) summary", query.text):
            refresh = "" if view[1] == "VIEW" else "REFRESH MATERIALIZED VIEW summary; "
            steps.append(Step(dialect, query, f"{refresh}SELECT * FROM summary"))
            steps += _setup("table", f"DROP {view[1]} IF EXISTS summary")
        elif query.text.startswith(("INSERT", "UPDATE", "DELETE")):
            steps += _setup("table", "DROP TABLE target", f"CREATE TABLE target ({DEFINITIONS['readings']})")
            if not query.text.startswith("INSERT"):
                steps += _setup("table", "INSERT INTO target SELECT * FROM readings")
            steps.append(Step(dialect, query, "SELECT * FROM target"))
        else:
            steps.append(Step(dialect, query))
    return StatementScript(f"tables{seed}", Random(seed).choice(ZONES), steps)


def _tree_script(seed: int) -> StatementScript:
    script = TreeScript(seed, "ms")
    steps = _setup("tree", *script.begin(), *script.change(), "FLUSH", *script.change())
    for _ in range(STATEMENTS_PER_DIALECT):
        case = script.next_case()
        steps.append(Step("tree", GeneratedQuery(case.sql, is_ordered=not case.unordered)))
    return StatementScript(f"tree{seed}", "UTC", steps + _setup("tree", *script.end()))


def _old_tree_script(seed: int) -> StatementScript:
    script = Script(seed)
    steps = _setup(
        "0.12", *script.begin().statements, *script.change().statements, "FLUSH", *script.change().statements
    )
    for number in range(STATEMENTS_PER_DIALECT):
        query = GeneratedQuery(script.query().sql) if number % 5 else GeneratedQuery(script.show()[0], is_ordered=False)
        steps.append(Step("0.12", query))
    return StatementScript(f"old{seed}", script.tz, steps + _setup("0.12", *script.end().statements))


def generated_scripts(seed: int, statements: int) -> list[StatementScript]:
    """Return whole rounds with at least this many statements."""
    seeds = [1_000_000 * seed + start for start in range(0, statements, STATEMENTS_PER_ROUND)]
    return [make(own) for own in seeds for make in (_old_tree_script, _tree_script, _table_script)]


def _expansions(template: str, words: dict[str, list[str]]) -> Iterator[str]:
    pieces = re.split(r"<(\w+)>", template)
    return map(
        "".join, itertools.product(*(words[piece] if index % 2 else [piece] for index, piece in enumerate(pieces)))
    )


def lenient_scripts() -> list[StatementScript]:
    """Return every expansion of the templates in lenient.toml."""
    content = tomllib.loads(Path(__file__).with_name("lenient.toml").read_text(encoding="utf-8"))
    steps = [step for dialect, statements in content["setup"].items() for step in _setup(dialect, *statements)]
    for group in content["group"]:
        for dialect, template in itertools.product(group["dialects"], group["statements"]):
            for text in _expansions(template, content["words"]):
                name = f"d{len(steps)}"
                steps += _setup("table", *(statement.replace("@", name) for statement in group.get("prepare", ())))
                query = GeneratedQuery(text.replace("@", name), is_ordered="ORDER BY" in text)
                steps.append(Step(dialect, query, group.get("read_back", "").replace("@", name)))
    return [StatementScript("lenient", "Europe/Berlin", steps)]


def _run_script(installation: Installation, script: StatementScript) -> Iterator[tuple[str, Outcome]]:
    with ExitStack() as stack:
        session = cache(partial(open_session, stack, installation, script.database, script.zone))
        for step in script.steps:
            outcome = session(step.dialect)(step.query)
            assert not (step.is_setup and outcome.status.startswith("error")), f"{step.query.text:.500}: {outcome}"
            if step.read_back:
                for text in step.read_back.split("; "):
                    stored = session("tree" if "root." in text else "table")(GeneratedQuery(text, is_ordered=False))
                outcome = stored._replace(status=f"{outcome.status} then {stored.status}", message=outcome.message)
            if not step.is_setup:
                parameters = f" with {step.query.parameters}" if step.query.parameters else ""
                yield f"{step.dialect}: {step.query.text}{parameters} -- {script.database}, {script.zone}", outcome


def observe_statements(installation: Installation, scripts: Sequence[StatementScript]) -> dict[str, Outcome]:
    return {name: outcome for script in scripts for name, outcome in _run_script(installation, script)}
