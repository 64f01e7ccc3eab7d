"""Two simulated clusters that a link connects."""

from iotdb_cluster.links.messages import Append
from tests.support.linked_clusters import LinkedClusters
from tests.support.simulated_wan import Fate


def test_link_continues_after_each_accident_of_the_simulated_clusters() -> None:
    with LinkedClusters() as pair:
        edge, center, wan = pair.edge, pair.center, pair.wan
        edge("CREATE TABLE meters (meter TAG, kw DOUBLE)")
        pair.link()
        pair.flush()
        backup = pair.run(center.back_up())
        for time, accident in enumerate(
            (
                lambda: pair.next_request(Append, Fate.HELD),
                lambda: pair.run(wan.deliver_held()),
                edge.restart,
                lambda: pair.run(edge.grow()),
                lambda: pair.run(edge.shrink()),
                lambda: pair.run(center.roll_back(center.images())),
                lambda: pair.run(center.restore(backup)),
            )
        ):
            accident()
            edge(f"INSERT INTO meters VALUES ({time}, 'a', 2.0)")
            pair.flush()
            assert center("SELECT * FROM meters ORDER BY 1") == [(row, "north", "a", 2.0) for row in range(time + 1)]
            assert len(wan.held) == (time == 0)
