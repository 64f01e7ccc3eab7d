"""Thresholds get their test values wherever they are used, and only on request."""

import ast
import re
from contextlib import closing
from importlib import import_module

import pytest

from tests.simulator.thresholds import (
    declared_thresholds,
    draw_thresholds,
    module_sources,
    preset,
    use_thresholds,
)
from tests.support.tuned_nodes import tuned
from tests.table_sql.agree import TableClient


def current_values():
    return {
        key: {getattr(import_module(f"iotdb_cluster.{module}"), threshold.name) for module in threshold.modules}
        for key, threshold in declared_thresholds().items()
    }


def names_read_on_import(node):
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
        yield node.id
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
    for child in [node.args, *getattr(node, "decorator_list", ())] if is_function else ast.iter_child_nodes(node):
        yield from names_read_on_import(child)


def test_every_declaration_is_found():
    calls = sum(len(re.findall(r"(?<!def )\btunable\(", source)) for _, source in module_sources())
    assert calls == len(declared_thresholds())


def test_no_threshold_is_copied_into_a_constant_or_a_default_argument():
    """Such a copy would keep the default in a test."""
    holders = {(module, each.name) for each in declared_thresholds().values() for module in each.modules}
    sources = dict(module_sources())
    copies = {(module, name) for module in dict(holders) for name in names_read_on_import(ast.parse(sources[module]))}
    assert copies & holders == set()


def test_values_apply_in_all_modules_and_are_restored():
    defaults = current_values()
    values = draw_thresholds(1, share=1)
    with use_thresholds(values):
        assert current_values() == {key: {value} for key, value in values.items()}
    assert current_values() == defaults


def test_seeds_draw_every_test_value_and_the_defaults():
    draws = [draw_thresholds(seed) for seed in range(100)]
    assert {} in draws
    for key, threshold in declared_thresholds().items():
        assert {values.get(key) for values in draws} == {None, *threshold.test_values}, key


def test_only_known_presets_are_declared():
    names = {name for threshold in declared_thresholds().values() for name in threshold.presets}
    assert names == {"tiny_pages", "sparse", "small_groups", "statistics", "tiny_views", "tiny_shard_caches"}
    with pytest.raises(KeyError, match="preset tiny"):
        preset("tiny")


@pytest.mark.slow
def test_real_node_uses_the_values(new_cluster):
    thresholds = {"storage.chunk.layout.MULTI_DEVICE_PAGE_ROWS": 5}
    rows = ", ".join(f"(1, 'd{number}', {number})" for number in range(100))
    with tuned(new_cluster(nodes=1), thresholds) as node, closing(TableClient(node.ports[0], "p")) as client:
        client.start("CREATE DATABASE p")
        client.start("CREATE TABLE t (device STRING TAG, v INT32)")
        client.start(f"INSERT INTO t (time, device, v) VALUES {rows}")
        client.start("FLUSH")
        _, plan = client.query("EXPLAIN ANALYZE SELECT v FROM t")
    assert int(re.search(r"Pages: (\d+) read", str(plan))[1]) >= 100 // 5
