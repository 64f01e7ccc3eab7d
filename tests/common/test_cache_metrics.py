"""A running node reports its caches in /metrics, and CLEAR CACHE empties them."""

import re
import urllib.request
from collections.abc import Callable
from contextlib import closing

from iotdb.Session import Session

from tests.support.processes import Processes


def by_cache(cluster: Processes, metric: str) -> dict[str, float]:
    with urllib.request.urlopen(f"http://127.0.0.1:{cluster.member(1).web_port}/metrics", timeout=30) as response:
        samples = re.findall(rf'^iotdb_cache_{metric}{{cache="(\w+)"}} (\S+)$', response.read().decode(), re.MULTILINE)
    return {name: float(value) for name, value in samples}


def test_clear_cache_empties_the_reported_caches(new_cluster: Callable[..., Processes]) -> None:
    filled = {"series", "file_indexes", "open_shards"}
    with new_cluster(nodes=1) as cluster, closing(Session("127.0.0.1", cluster.ports[0], "root", "root")) as session:
        session.open(False)
        for statement in ("INSERT INTO root.plant.boiler(timestamp, level) VALUES(1, 2.5)", "FLUSH"):
            assert session.execute_non_query_statement(statement) == 0
        assert session.execute_query_statement("SELECT level FROM root.plant.boiler").has_next()
        entries, misses = by_cache(cluster, "entries"), by_cache(cluster, "misses_total")
        assert {"pages", "last_points", "statements", "query_results"} <= set(entries)
        assert all(entries[name] for name in filled), entries
        assert session.execute_non_query_statement("CLEAR CACHE") == 0
        entries, later_misses = by_cache(cluster, "entries"), by_cache(cluster, "misses_total")
        assert not any(entries[name] for name in (*filled, "statements", "query_results")), entries
        assert all(later_misses[name] >= count for name, count in misses.items())
