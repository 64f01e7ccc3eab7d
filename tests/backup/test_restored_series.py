"""The requests that create a schema under another path, its count and its limits, against a list of series."""

from contextlib import nullcontext
from itertools import product
from random import Random
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.restore import series
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import DEFAULT_DIALECT
from iotdb_cluster.schema import PathPattern, SchemaTree, SeriesSpec, build_series_spec

SOURCE = "root.old"
DEVICES = "", ".a", ".a.b", ".long_name"
NAMES = "x", "y", "long"


def draw_specs(seed: int, database: str) -> list[SeriesSpec]:
    rng, specs = Random(seed), []
    for device, name in rng.sample(list(product(DEVICES, NAMES)), 8):
        kind = rng.choice((ClientType.INT32, ClientType.INT32, ClientType.DATE))
        labels = rng.choice(({}, {}, {"alias": f"of_{name}"}, {"tags": {"t": "1"}}, {"attributes": {"a": "2"}}))
        stored_as = DEFAULT_DIALECT.default_encoding(kind), DEFAULT_DIALECT.default_compressor
        specs.append(build_series_spec(f"{database}{device}.{name}", kind, *stored_as, **labels))
    return specs


def tree_of(specs: list[SeriesSpec], database: str) -> SchemaTree:
    tree = SchemaTree(database)
    for spec in specs:
        tree.create_series(spec)
    return tree


def listing(tree: SchemaTree) -> list[object]:
    return [item.to_json() for item in tree.iterate(PathPattern.parse(tree.database))]


@pytest.mark.parametrize("seed", range(12))
def test_the_batches_create_each_series_once_under_the_new_path(seed: int) -> None:
    path = (SOURCE, "root.n", "root.new.deeper")[seed % 3]
    source, expected = (tree_of(draw_specs(seed, database), database) for database in (SOURCE, path))
    target, created = SchemaTree(path), 0
    with patch.object(series, "SERIES_PER_STEP", 2):
        batches = list(series.series_batches(source, path))
    for sets, specs in batches:
        assert len(specs) <= 2
        assert all(spec.alias or spec.tags or spec.attributes for spec in specs)
        for spec in specs:
            target.create_series(spec)
        for measurements, devices in sets:
            target.ensure_set(measurements, devices)
        created += len(specs) + sum(len(measurements) * len(devices) for measurements, devices in sets)
    assert (listing(target), created) == (listing(expected), 8)
    assert series.schema_checksum(source, path) == series.schema_checksum(target, path)
    assert series.count_series(source, None) == 8
    of_fields = [spec for spec in draw_specs(seed, SOURCE) if spec.path.endswith((".x", ".long"))]
    assert series.count_series(source, {"x", "long"}) == len(of_fields)


@pytest.mark.parametrize("path", ["root.o", "root.new", "root.older", "root.a.b", "root.a.b.c"])
@pytest.mark.parametrize("limit", ["PATH_CHARS_MAX", "PATH_NODES_MAX"])
def test_a_longer_path_is_accepted_exactly_up_to_the_limits(limit: str, path: str) -> None:
    is_longer = len(path) > len(SOURCE) or path.count(".") > SOURCE.count(".")
    for seed, spare in product(range(3), (0, -1)):
        paths = [spec.path for spec in draw_specs(seed, path)]
        longest = max(len(each) if limit == "PATH_CHARS_MAX" else each.count(".") + 1 for each in paths)
        refusal = pytest.raises(series.PathTooLong, match=f"would have {longest} ")
        with patch.object(series, limit, longest + spare), refusal if spare and is_longer else nullcontext():
            series.check_new_path(tree_of(draw_specs(seed, SOURCE), SOURCE), path)
