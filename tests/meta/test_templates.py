"""Device templates in meta's state."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import TEMPLATE_COLUMNS_MAX
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.command_codec import encode
from tests.support.meta_model import apply

COLUMN = ("s", "INT32", "RLE", "LZ4")


def test_template_applies_to_a_subtree_until_its_database_is_dropped() -> None:
    state = MetaState()
    apply(state, commands.CreateDatabase("root.a"))
    before = state.dump()
    apply(state, commands.CreateTemplate("one", True, [COLUMN]))
    apply(state, commands.CreateTemplate("two", False, []))
    apply(state, commands.AssignTemplate("one", "root.a.b", True))
    for taken in ("root.a", "root.a.b", "root.a.b.c"):
        with pytest.raises(CallerError, match="already exists"):
            apply(state, commands.AssignTemplate("two", taken, True))
    apply(state, commands.AssignTemplate("two", "root.a.bc", True))
    templates = [state.templates.of(device) for device in ("root.a.b", "root.a.b.c.d", "root.a.bc.d", "root.a.d")]
    assert [None if template is None else template.name for template in templates] == ["one", "one", "two", None]
    with pytest.raises(CallerError, match="cannot be dropped"):
        apply(state, commands.DropTemplate("one"))
    loaded = MetaState.load(state.dump())
    assert loaded.dump() == state.dump()
    assert loaded.templates.get("one") == ("one", True, (COLUMN,))
    apply(state, commands.DropDatabases(["root.a"]))
    assert not state.templates.paths
    for name in ("one", "two"):
        apply(state, commands.DropTemplate(name))
    assert b'"templates"' not in before + state.dump()  # as earlier releases write it


def test_template_above_databases_is_unset_when_the_last_one_is_dropped() -> None:
    state = MetaState()
    setup = [commands.CreateDatabase(path) for path in ("root.a.b", "root.a.c", "root.ab")]
    setup += [commands.CreateTemplate("one", True, [COLUMN])]
    setup += [commands.AssignTemplate("one", path, True) for path in ("root.a", "root.ab.d")]
    left = []
    for index, command in enumerate(
        [*setup, *(commands.DropDatabases([path]) for path in ("root.a.b", "root.a.c", "root.ab"))], 1
    ):
        state.apply(index, encode(command, NO_REQUEST)).unwrap()
        left.append(sorted(state.templates.paths))
    assert left[-4:] == [["root.a", "root.ab.d"], ["root.a", "root.ab.d"], ["root.ab.d"], []]


def test_extending_a_template_rejects_duplicate_or_too_many_columns() -> None:
    state = MetaState()
    many = [(f"s{number}", "INT32", "RLE", "LZ4") for number in range(TEMPLATE_COLUMNS_MAX + 1)]
    state.apply(1, encode(commands.CreateTemplate("one", False, [COLUMN]), NO_REQUEST)).unwrap()
    for index, (columns, message) in enumerate((([COLUMN], "already exist"), (many, "at most")), 2):
        with pytest.raises(CallerError, match=message):
            state.apply(index, encode(commands.ExtendTemplate("one", columns), NO_REQUEST)).unwrap()
    assert len(state.templates.get("one").columns) == 1
