"""Device templates in meta's state."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import TEMPLATE_COLUMNS_MAX
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.meta import MetaState, commands

COLUMN = ("s", "INT32", "RLE", "LZ4")


def test_a_template_belongs_to_a_path_and_all_below_until_its_storage_group_goes() -> None:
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
    found = [state.templates.of(device) for device in ("root.a.b", "root.a.b.c.d", "root.a.bc.d", "root.a.d")]
    assert [None if one is None else one.name for one in found] == ["one", "one", "two", None]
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


def test_a_template_above_storage_groups_goes_with_the_last_of_them() -> None:
    state = MetaState()
    made = [commands.create_database(NO_REQUEST, path) for path in ("root.a.b", "root.a.c", "root.ab")]
    made += [commands.create_template(NO_REQUEST, "one", True, [COLUMN])]
    made += [commands.assign_template(NO_REQUEST, "one", path, True) for path in ("root.a", "root.ab.d")]
    left = []
    for index, command in enumerate(
        [*made, *(commands.drop_databases(NO_REQUEST, [path]) for path in ("root.a.b", "root.a.c", "root.ab"))], 1
    ):
        state.apply(index, command).unwrap()
        left.append(sorted(state.templates.paths))
    assert left[-4:] == [["root.a", "root.ab.d"], ["root.a", "root.ab.d"], ["root.ab.d"], []]


def test_templates_have_bounds_and_each_name_once() -> None:
    state = MetaState()
    many = [(f"s{number}", "INT32", "RLE", "LZ4") for number in range(TEMPLATE_COLUMNS_MAX + 1)]
    state.apply(1, commands.create_template(NO_REQUEST, "one", False, [COLUMN])).unwrap()
    for at, (columns, why) in enumerate((([COLUMN], "already exist"), (many, "at most")), 2):
        with pytest.raises(CallerError, match=why):
            state.apply(at, commands.extend_template(NO_REQUEST, "one", columns)).unwrap()
    assert len(state.templates.get("one").columns) == 1
