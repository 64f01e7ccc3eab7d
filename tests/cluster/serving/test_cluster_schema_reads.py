"""Searches of a schema on a worker, while the loop changes it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from iotdb_cluster.cluster.serving.schema import SchemaServing
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import SCHEMA, SchemaQuestion
from iotdb_cluster.common.columns import DataType
from iotdb_cluster.data.shards import Sharding
from iotdb_cluster.schema import SchemaTree, SeriesSpec
from tests.cluster.shell import context_of, run_virtual, world_of


class Tree(SchemaTree):
    """Gets another device right after each snapshot, as if the loop changed it during the search."""

    changing = True

    def is_quick(self, *_: Any) -> bool:
        return False

    def snapshot(self) -> Any:
        view = super().snapshot()
        if self.changing:
            self.create_series(SeriesSpec.default(f"root.sg.d{len(self)}.s", DataType.INT32))
        return view


def responses(tree: Tree, question: str, patterns: list[str], count: int) -> list[Any]:
    async def main() -> list[Any]:
        def schema(*_: Any) -> Any:
            return SimpleNamespace(tree=tree, epoch=3, changed=len(tree), partitions=list, sharding=Sharding())

        data = SimpleNamespace(schema=schema)
        node = context_of(
            world_of(1),
            driver=SimpleNamespace(groups={7: SimpleNamespace(id=7, generation=1)}),
            machines={7: SimpleNamespace(data=data)},
            settings=SimpleNamespace(read_lag_max=None, float_precision=2),
        )
        SchemaServing(node)
        request = SchemaQuestion(7, "weak", question, [(1, "root.sg", 5, 2)], patterns=patterns)
        values = []
        for number in range(count):
            tree.changing = number % 2 == 0
            (answer,) = await node.calls.call(node.id, SCHEMA, request, Deadline(node.world, 1_000))
            values.append(answer.value)
        await asyncio.sleep(0)
        return values

    return run_virtual(main)


def test_a_search_sees_the_schema_as_it_was_when_it_began() -> None:
    values = responses(Tree("root.sg"), "series", ["root.sg"], 4)
    assert [len(series) for (series,) in values] == [0, 1, 1, 2]


def test_cached_sets_follow_changes_of_the_schema() -> None:
    values = responses(Tree("root.sg"), "selected sets", ["root.sg.*.s", ""], 4)
    assert [devices for devices, *_ in values] == [[], ["root.sg.d0"], ["root.sg.d0"], ["root.sg.d0", "root.sg.d1"]]
