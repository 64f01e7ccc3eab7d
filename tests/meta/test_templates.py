"""Device templates in meta's state."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import TEMPLATE_COLUMNS_MAX
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.meta import MetaState, commands

COLUMN = ("s", "INT32", "RLE", "LZ4")


def test_template_applies_to_a_subtree_until_its_database_is_dropped() -> None:
    state = MetaState()

    def do(command: bytes) -> None:
        state.apply(state.applied + 1, command).unwrap()

    do(commands.create_database(NO_REQUEST, "root.a"))
    before = state.dump()
    do(commands.create_template(NO_REQUEST, "one", True, [COLUMN]))
    do(commands.create_template(NO_REQUEST, "two", False, []))
    do(commands.assign_template(NO_REQUEST, "one", "root.a.b", True))
    for taken in ("root.a", "root.a.b", "root.a.b.c"):
        with pytest.raises(CallerError, match="already exists"):
            do(commands.assign_template(NO_REQUEST, "two", taken, True))
    do(commands.assign_template(NO_REQUEST, "two", "root.a.bc", True))
    templates = [state.templates.of(device) for device in ("root.a.b", "root.a.b.c.d", "root.a.bc.d", "root.a.d")]
    assert [None if template is None else template.name for template in templates] == ["one", "one", "two", None]
    with pytest.raises(CallerError, match="cannot be dropped"):
        do(commands.drop_template(NO_REQUEST, "one"))
    loaded = MetaState.load(state.dump())
    assert loaded.dump() == state.dump()
    assert loaded.templates.get("one") == ("one", True, (COLUMN,))
    do(commands.drop_databases(NO_REQUEST, ["root.a"]))
    assert not state.templates.paths
    for name in ("one", "two"):
        do(commands.drop_template(NO_REQUEST, name))
    assert b'"templates"' not in before + state.dump()  # as earlier releases write it


def test_template_above_databases_is_unset_when_the_last_one_is_dropped() -> None:
    state = MetaState()
    setup = [commands.create_database(NO_REQUEST, path) for path in ("root.a.b", "root.a.c", "root.ab")]
    setup += [commands.create_template(NO_REQUEST, "one", True, [COLUMN])]
    setup += [commands.assign_template(NO_REQUEST, "one", path, True) for path in ("root.a", "root.ab.d")]
    left = []
    for index, command in enumerate(
        [*setup, *(commands.drop_databases(NO_REQUEST, [path]) for path in ("root.a.b", "root.a.c", "root.ab"))], 1
    ):
        state.apply(index, command).unwrap()
        left.append(sorted(state.templates.paths))
    assert left[-4:] == [["root.a", "root.ab.d"], ["root.a", "root.ab.d"], ["root.ab.d"], []]


def test_extending_a_template_rejects_duplicate_or_too_many_columns() -> None:
    state = MetaState()
    many = [(f"s{number}", "INT32", "RLE", "LZ4") for number in range(TEMPLATE_COLUMNS_MAX + 1)]
    state.apply(1, commands.create_template(NO_REQUEST, "one", False, [COLUMN])).unwrap()
    for index, (columns, message) in enumerate((([COLUMN], "already exist"), (many, "at most")), 2):
        with pytest.raises(CallerError, match=message):
            state.apply(index, commands.extend_template(NO_REQUEST, "one", columns)).unwrap()
    assert len(state.templates.get("one").columns) == 1
