"""An edge knows the column in which its center stores the site's name, so that import can avoid it."""

import msgspec

from iotdb_cluster.common.link_records import Connection
from iotdb_cluster.meta import commands
from tests.support.linked_clusters import LinkedClusters


def test_an_edge_remembers_the_site_tag_of_its_linked_tables_while_the_line_is_cut() -> None:
    with LinkedClusters(site_options="tag='origin'") as pair:

        def site_tags(table: str) -> tuple[str, ...]:
            state = pair.edge.nodes[pair.edge.members[0]].context.meta.state
            return state.links.site_tags(state.tables, "plant", table)

        pair.edge("CREATE TABLE meters (meter TAG, kw DOUBLE)")
        pair.edge("CREATE TABLE local (meter TAG, kw DOUBLE)")
        pair.wan.is_cut = True
        pair.link(scope="TABLE meters")
        assert site_tags("meters") == ("site",)
        pair.wan.is_cut = False
        pair.flush()
        pair.wan.is_cut = True
        pair.edge("ALTER TABLE meters RENAME TO renamed")
        pair.edge.restart()
        assert [site_tags(table) for table in ("renamed", "local", "new")] == [("origin",), (), ()]


def test_a_confirmation_without_a_site_tag_keeps_its_released_form() -> None:
    encoded = msgspec.to_builtins(commands.ConfirmConnection(1, Connection(2, "a")))
    assert set(encoded) == {"kind", "link", "connection"}
