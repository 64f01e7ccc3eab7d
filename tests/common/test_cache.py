"""The bounded cache against a list, its counters, and clearing."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from iotdb_cluster.common.cache import (
    ARGUMENT_ITEMS_MAX,
    Cache,
    CacheStatistics,
    cache_statistics,
    cached,
    clear_caches,
)
from iotdb_cluster.common.errors import InvariantViolation


@pytest.mark.parametrize("seed", range(3))
def test_cache_contents_and_counters_match_an_lru_list_model(seed: int) -> None:
    rng, name = random.Random(seed), f"model_{seed}"
    cache = Cache[int, int](name, entries_max=5, bytes_max=100)
    model: list[tuple[int, int, int]] = []  # key, value, size; the first is evicted next
    expected = CacheStatistics()
    for step in range(2_000):
        key, action = rng.randrange(10), rng.choice(["get", "peek", "pop", "put", "put"])
        entry = next((entry for entry in model if entry[0] == key), None)
        others = [other for other in model if other is not entry]
        if action == "put":
            size, evict_first = rng.choice([0, 10, 40, 100, 101]), rng.random() < 0.2
            cache.put(key, step, size, evict_first=evict_first)
            new = [(key, step, size)] if size <= 100 else []
            model = new + others if evict_first else others + new
            while len(model) > 5 or sum(size for *_, size in model) > 100:
                del model[0]
                expected.evictions += 1
        else:
            assert getattr(cache, action)(key) == (entry[1] if entry else None)
        if action == "pop":
            model = others
        elif action == "get" and entry:
            model = [*others, entry]
            expected.hits += 1
        elif action == "get":
            expected.misses += 1
        expected.entries, expected.bytes = len(model), sum(size for *_, size in model)
        assert (len(cache), cache.bytes) == (expected.entries, expected.bytes)
    assert cache_statistics()[name] == expected


def test_get_many_counts_hits_and_refreshes_each_key() -> None:
    cache = Cache[str, int]("test_many", entries_max=3)
    for value, key in enumerate("abc"):
        cache.put(key, value)
    assert cache.get_many(["b", "x", "a"]) == [1, None, 0]
    cache.put("d", 3)
    assert [cache.peek(key) for key in "abcd"] == [0, 1, None, 3]
    statistics = cache_statistics()["test_many"]
    assert (statistics.hits, statistics.misses) == (2, 1)


def test_cache_without_a_limit_is_rejected() -> None:
    with pytest.raises(InvariantViolation):
        Cache("unbounded")


def test_caches_with_one_name_are_summed_and_their_counters_outlive_them() -> None:
    first, second = (Cache[str, int]("summed", bytes_max=10) for _ in range(2))
    first.put("a", 1, 3)
    second.put("a", 2, 4)
    assert (first.get("a"), second.get("a"), second.get("b")) == (1, 2, None)
    assert cache_statistics()["summed"] == CacheStatistics(hits=2, misses=1, entries=2, bytes=7)
    del second
    assert cache_statistics()["summed"] == CacheStatistics(hits=2, misses=1, entries=1, bytes=3)


def test_clearing_empties_all_caches_and_keeps_the_counters() -> None:
    cache, square = Cache[int, int]("cleared", entries_max=2), cached("squares", 2)(lambda number: number**2)
    cache.put(1, 1)
    assert [square(number) for number in (1, 1, 2, 3)] == [1, 1, 4, 9]
    assert cache_statistics()["squares"] == CacheStatistics(hits=1, misses=3, evictions=1, entries=2)
    clear_caches()
    assert cache.get(1) is None
    assert cache_statistics()["squares"] == CacheStatistics(hits=1, misses=3, evictions=1)


def test_cache_stays_consistent_under_concurrent_threads() -> None:
    cache = Cache[int, int]("shared", bytes_max=70)

    def use(seed: int) -> None:
        for key in random.Random(seed).choices(range(30), k=5_000):
            assert cache.get(key) in (None, -key)
            cache.put(key, -key, 7)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(use, range(4)))
    assert (len(cache), cache.bytes) == (10, 70)


def test_cached_function_keeps_a_bounded_number_of_long_arguments() -> None:
    @cached("test_widths", 10_000)
    def width(columns: tuple[int, ...]) -> int:
        return len(columns)

    for first in range(1_000):
        assert width(tuple(range(first, first + 1_000))) == 1_000
        assert 0 < width.cache_info().currsize <= ARGUMENT_ITEMS_MAX // 990
    assert cache_statistics()["test_widths"].misses == 1_000
    for first in range(5_000):
        width((first, 0, 0))
    assert width.cache_info().currsize >= 5_000


@pytest.mark.parametrize("size", [500, 900, 1_000])
def test_large_entry_of_a_scanned_cache_does_not_evict_itself(size: int) -> None:
    cache = Cache[int, int]("large_entry", bytes_max=1_000, scanned=True)
    for key in range(1_000):
        cache.put(key, key, 1)
    cache.put(-1, size, size)
    assert (cache.get(-1), cache.bytes) == (size, 1_000)
