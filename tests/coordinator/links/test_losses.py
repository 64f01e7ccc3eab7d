"""A forced recovery that may have lost entries is a break for the links and sites of its cluster."""

from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.meta import META_GROUP, MetaState, command_codec, commands
from tests.support.linked_clusters import LinkedClusters


def after_forcing(current: MetaState, group_id: int, dead_count: int) -> MetaState:
    state = MetaState.load(current.dump())
    group = state.cluster.groups[group_id]
    dead = [replica.id for replica in group.replicas[-dead_count:]]
    command = commands.ForceGroup(group_id, group.generation + 1, dead, accept_loss=True)
    assert state.apply(state.applied + 1, command_codec.encode(command, NO_REQUEST)).error is None
    return state


def test_only_the_loss_of_a_majority_is_a_break() -> None:
    for nodes in (2, 3):
        with LinkedClusters(edge_nodes=nodes, center_nodes=nodes) as pair:
            pair.link()
            pair.flush()
            for position in (0, 1):
                edge, center = (
                    after_forcing(state, [META_GROUP, state.groups[0].id][position], nodes - 1)
                    for state in (pair.edge.state, pair.center.state)
                )
                assert bool(edge.links.named("center").identity) == (nodes == 2)
                assert bool(center.sites.named("north").history) == (nodes == 2)
