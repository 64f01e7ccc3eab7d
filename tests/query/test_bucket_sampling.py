"""Bucket sampling at the limits of the integer types."""

from __future__ import annotations

from itertools import chain, product

import pytest

from iotdb_cluster.common.value_types import DataType
from tests.query.engine import table
from tests.query.naive_database import NaiveDatabase


@pytest.mark.parametrize(("data_type", "limit"), [(DataType.INT32, 2**31), (DataType.INT64, 2**63)])
def test_extreme_of_a_bucket_has_the_greatest_magnitude(data_type: DataType, limit: int) -> None:
    buckets = list(product((-limit, 1 - limit, -1, 0, 1, limit - 1), repeat=2))
    database = NaiveDatabase()
    database.create("root.f.d.v", data_type)
    database.points["root.f.d.v"] = dict(enumerate(chain.from_iterable(buckets)))
    rows = table(database, "SELECT equal_size_bucket_agg_sample(v, 'proportion'='0.5', 'type'='extreme') FROM root.f.d")
    assert [value for _, value in rows] == [max(bucket, key=lambda value: (abs(value), value)) for bucket in buckets]
