"""The operations on conditions and granted devices, against plain sets of devices."""

import random
from itertools import product

from iotdb_cluster.auth.tag_conditions import TagCondition, TagTest, for_user, split
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.metadata.table_listing import TableListing
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.granted_devices import GrantedDevices
from iotdb_cluster.tables.layout import device_of_tags
from iotdb_cluster.tables.scans.granted_pages import granted_page

TAGS = ("a", "b", "c")
VALUES = ("n", "", "*", "x.vn", "ü%2E")
TABLE = Table("d", "t", tuple(TableColumn(name, ClientType.STRING, Category.TAG, TAGS.index(name)) for name in TAGS), 1)
DEVICES = {
    device_of_tags(TABLE.storage_path, [None if value is None else value.encode() for value in values]): values
    for values in product((*VALUES, None), repeat=len(TAGS))
}


def random_condition(rng: random.Random, values: tuple[str | None, ...] = VALUES) -> TagCondition:
    tags = sorted(rng.sample(TAGS, rng.randint(1, 3)))
    return tuple(TagTest.of(tag, rng.sample(values, rng.randint(1, 5))) for tag in tags)


def matching(*conditions: TagCondition | None) -> set[str]:
    return {
        device
        for device, values in DEVICES.items()
        for condition in filter(None, conditions)
        if all(values[TAGS.index(test.tag)] in test.values for test in condition)
    }


def test_reads_and_writes_agree_with_sets_for_unions_and_intersections() -> None:
    rng = random.Random(1)
    page = TableListing.of_paths(1, list(DEVICES))
    for _ in range(40):
        first, second = ([random_condition(rng) for _ in range(rng.randint(0, 3))] for _ in range(2))
        left, right = GrantedDevices.of(TABLE, first), GrantedDevices.of(TABLE, second)
        both = matching(*first) & matching(*second)
        for granted, expected in (left | right, matching(*first, *second)), (left & right, both):
            assert set(filter(granted.has, DEVICES)) == set(granted_page(TABLE, granted, page).devices) == expected
            assert granted.has_all(list(expected))
            assert [granted.has_all(list(DEVICES)) for _ in range(2)] == [False, False]
            hull = tuple(TagTest.of(*item) for item in granted.narrow(TABLE, {}).items())
            assert not hull or expected <= matching(hull)
        assert left.includes(left & right)
        assert right.includes(left & right)
        assert not left.includes(right) or both == matching(*second)


def test_split_keeps_all_devices_and_its_first_part_implies_the_other_condition() -> None:
    rng = random.Random(2)
    divided = 0
    for _ in range(150):
        conditions = [random_condition(rng, (*VALUES, None)) for _ in range(2)]
        user = rng.choice(VALUES)
        whole, other, within, rest = (
            matching(each and for_user(each, user)) for each in (*conditions, *split(*conditions))
        )
        assert within | rest == whole
        assert within <= other
        divided += bool(within and rest)
    assert divided > 10
