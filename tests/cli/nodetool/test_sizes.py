"""The sizes that nodetool prints."""

from iotdb_cluster.common.wording import format_size


def test_a_size_has_the_largest_unit_that_it_reaches() -> None:
    expected = {0: "0.0 KiB", 1_023 << 10: "1023.0 KiB", 1 << 20: "1.0 MiB", 3 << 29: "1.5 GiB", 1 << 51: "2048.0 TiB"}
    assert {size: format_size(size) for size in expected} == expected
