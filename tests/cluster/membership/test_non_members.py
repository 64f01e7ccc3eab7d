"""On the internal ports, a non-member may only request node information, the member list, or a join."""

from __future__ import annotations

import pytest

from iotdb_cluster.cluster.membership.join import CURRENT_MEMBERS
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.transport import NodePeers, encode_body, messages
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import LEVEL
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from tests.simulator.nodes import node_address, node_name
from tests.support.simulated_cluster import Trial

OTHER = (77).to_bytes(8, "big")


@pytest.mark.parametrize(
    "stranger",
    [
        pytest.param(PeerIdentity(0, b"", ""), id="no cluster"),
        pytest.param(PeerIdentity(2, OTHER, "", "other", 9), id="another cluster"),
        pytest.param(PeerIdentity(2, OTHER, "", "default", 9), id="another cluster of the same name"),
    ],
)
def test_non_member_cannot_send_administrative_peer_requests(stranger: PeerIdentity) -> None:
    with Trial(1) as trial:
        addresses = {number: node_address(node_name(number)) for number in trial.numbers}
        peers = NodePeers(trial.world, stranger, addresses.get, 5_000)
        requests = {
            messages.DECOMMISSION: messages.RemovalNotice(3),
            messages.LEAVE: messages.LeaveRequest("node3:9003", True),
            messages.FORCE_META: messages.ForceMeta(9, [], [], 1, 99, 1 << 40),
            messages.CHANGE: None,
            messages.FLUSH: messages.FlushRequest(None),
            messages.STATE: None,
        }
        for method, request in requests.items():
            for channel in (Channel.META, Channel.DATA):
                with pytest.raises(CallerError) as refused:
                    trial.run(peers.call(3, channel, method.name, encode_body(request), 5_000))
                assert refused.value.code in (Status.START_UP_ERROR, Status.NO_CONNECTION)
                assert "cluster_name" in refused.value.message
        trial.simulation.run_until(3_000)
        assert sorted(trial.running()) == trial.numbers
        assert [str(node.state) for node in trial.state().nodes] == ["normal"] * 3


def test_non_member_can_list_members_and_request_a_join() -> None:
    with Trial(2) as trial:
        peers = NodePeers(trial.world, PeerIdentity(0, b"", ""), lambda _: None, 5_000)
        first = node_address("node1")
        info = trial.run(peers.call_address(first, messages.NODE_INFO, None, 5_000))
        assert info.agreement["cluster_name"] == "default"
        assert len(trial.run(peers.call_address(first, messages.IS_MEMBER, CURRENT_MEMBERS, 5_000)).nodes) == 3
        agreement = trial.nodes[1].context.settings.bootstrap_values()
        for address, replaces, why in (
            (node_address("node4"), 3, "node 3 is alive"),
            (node_address("node4")._replace(data_port=0), 0, "expected a host and ports"),
        ):
            request = messages.JoinRequest(address, 404, 1, LEVEL, agreement, replaces)
            with pytest.raises(CallerError, match=why):
                trial.run(peers.call_address(first, messages.JOIN, request, 10_000))
        request = messages.JoinRequest(node_address("node4"), 404, 1, LEVEL, agreement, 0)
        assert trial.run(peers.call_address(first, messages.JOIN, request, 10_000))["node"] == 4
