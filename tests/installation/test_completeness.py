"""Each kind of statement and each nodetool command is sent by the scenario, or `kinds.toml` says why not."""

import tomllib
from pathlib import Path
from typing import get_args

import pytest

from iotdb_cluster.common import nodetool
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.statements import Statement
from iotdb_cluster.tables.changes import AnyChange
from iotdb_cluster.tables.parsing.parser import parse_statement
from iotdb_cluster.tables.statements import Define, TreeStatement
from tests.installation.plan import STEPS_PER_ROUND, Plan, PlannedStep, pack_rounds, parse_rounds
from tests.installation.simulated import simulate
from tests.installation.steps import STEPS
from tests.support.statement_kinds import leaf_classes, table_statement_kinds

KINDS = tomllib.loads(Path(__file__).with_name("kinds.toml").read_text())


def existing_kinds() -> dict[str, set[str]]:
    tables = {*table_statement_kinds(), *get_args(AnyChange)} - {Define, TreeStatement}
    return {
        "tables": {kind.__name__ for kind in tables},
        "tree": {kind.__name__ for kind in leaf_classes(Statement)},
        "nodetool": {kind.__struct_config__.tag for kind in leaf_classes(nodetool.Request)},
    }


def _kind_of(text: str, is_for_tables: bool) -> tuple[str, str]:
    if not is_for_tables:
        dialect = [CURRENT_DIALECT] if "root." in text else []
        return "tree", type(parse(text, ParseContext(), *dialect)).__name__
    statement = parse_statement(text, ParseContext(), "cold")
    if isinstance(statement, TreeStatement):
        return "tree", type(parse(statement.text, ParseContext(), CURRENT_DIALECT)).__name__
    return "tables", type(statement.change if isinstance(statement, Define) else statement).__name__


@pytest.mark.parametrize("group", ["tables", "tree", "nodetool"])
def test_each_kind_is_sent_or_excluded_with_a_reason(group: str) -> None:
    listed = " ".join([KINDS[group]["sent"], *KINDS[group]["excluded"].values()]).split()
    assert sorted(listed) == sorted(existing_kinds()[group])


@pytest.mark.slow
def test_the_steps_send_exactly_the_listed_kinds() -> None:
    # These seeds choose the side table in the tree, delete series, and drop a role. A second resize removes a node.
    first = parse_rounds(
        "mistype_side_ttl:13+resize,undo_in_tree:6,change_side_table:1+delete_device,"
        "recreate_side_table:0+grant_visitor:5"
    )
    steps = [PlannedStep(name, 1) for name, step in STEPS.items() if step.nodes_min == 1]
    rounds = pack_rounds(
        steps, lambda fitting: next((each for each in fitting if len(each) < max(STEPS_PER_ROUND)), None)
    )
    rounds.sort(key=lambda each: PlannedStep("resize", 1) not in each)  # before the added node is lost
    plan = Plan(9, 1, first + tuple(map(tuple, rounds)), devices=())
    assert plan.choice("holds_deletes")

    outcome = simulate(plan)
    assert not outcome.failure, outcome.report
    sent = {_kind_of(*statement) for statement in outcome.statements}
    sent |= {("nodetool", command) for command in outcome.commands}
    assert sent == {(group, kind) for group, kinds in KINDS.items() for kind in kinds["sent"].split()}
