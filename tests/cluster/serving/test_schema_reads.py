"""Searches of a schema on a worker, while the loop changes it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from iotdb_cluster.cluster.serving.schema import SchemaServing
from iotdb_cluster.cluster.transport import READ_SCHEMA, Deadline, ReadSchema
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.query.metadata.schema_reads import FindSeries, FindSets
from iotdb_cluster.schema import NO_FILTER, SchemaTree, SeriesSpec
from tests.support.raft_drivers import context_of, run_virtual, world_of


class Tree(SchemaTree):
    """A schema tree that gains a device right after each snapshot, as if it changed during a search."""

    changing = True

    def is_quick(self, *_: Any) -> bool:
        return False

    def snapshot(self) -> Any:
        view = super().snapshot()
        self.change()
        return view

    def change(self) -> None:
        if self.changing:
            self.create_series(SeriesSpec.default(f"root.sg.d{len(self)}.s", DataType.INT32))
        self.changing = False


def responses(tree: Tree, read: Any, count: int) -> list[Any]:
    async def main() -> list[Any]:
        def schema(*_: Any) -> Any:
            return DatabaseState(5, tree, epoch=3, changed=len(tree))

        data = SimpleNamespace(schema=schema)
        node = context_of(
            world_of(1),
            driver=SimpleNamespace(groups={7: SimpleNamespace(id=7, generation=1)}),
            machines={7: SimpleNamespace(data=data)},
            settings=SimpleNamespace(read_lag_max=None, float_precision=2),
        )
        SchemaServing(node)
        request = ReadSchema(7, "weak", [(1, "root.sg", 5, 2)], read)
        values = []
        for number in range(count):
            tree.changing = number % 2 == 0
            (response,) = await node.calls.call(node.id, READ_SCHEMA, request, Deadline(node.world, 1_000))
            values.append(read.decode(response.value))
            tree.change()  # a cached result needs no snapshot
        await asyncio.sleep(0)
        return values

    return run_virtual(main)


def test_a_search_sees_the_schema_as_it_was_when_it_began() -> None:
    values = responses(Tree("root.sg"), FindSeries(("root.sg",), exact=False), 4)
    assert [len(series) for (series,) in values] == [0, 1, 1, 2]


def test_cached_device_sets_reflect_schema_changes() -> None:
    values = responses(Tree("root.sg"), FindSets((("root.sg.*.s",),), NO_FILTER, 2), 4)
    assert [sets.devices for sets in values] == [[], ["root.sg.d0"], ["root.sg.d0"], ["root.sg.d0", "root.sg.d1"]]
