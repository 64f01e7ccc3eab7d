"""Which nodes may join, for each combination of address, identity, level and replaced node."""

from itertools import product

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import MetaState, commands
from tests.support.meta_model import AGREED, address, apply, bootstrap

MEMBERS = 1, 2, 3, 4
LEVEL = 5


def identity(node: int) -> int:
    return 70 + node


@pytest.fixture(scope="module")
def snapshot() -> bytes:
    state = MetaState()
    state.apply(1, bootstrap(len(MEMBERS), LEVEL)).unwrap()
    for node in MEMBERS:
        apply(state, commands.RegisterNode(node, identity(node), 1, address(node), LEVEL))
    return state.dump()


def refusal(at: int, disks_of: int, level: int, replaces: int) -> str:
    """Return a part of the error for a node at the address of one node, with the disks of another, or ""."""
    if at == disks_of and at in MEMBERS:
        return ""  # a repeated request
    if level < LEVEL:
        return "upgrade it"
    if disks_of in MEMBERS:
        return "its disks are a copy"
    return "with different data" if at in MEMBERS and replaces != at else ""


@pytest.mark.parametrize(
    ("at", "disks_of", "level", "replaces"), list(product((1, 9), (1, 2, 9), (LEVEL - 1, LEVEL), (0, 1, 2)))
)
def test_a_join_never_shares_an_address_or_an_identity(
    snapshot: bytes, at: int, disks_of: int, level: int, replaces: int
) -> None:
    state = MetaState.load(snapshot)
    before = state.cluster.dump()
    join = commands.JoinNode(address(at), identity(disks_of), 1, level, AGREED, replaces)
    if reason := refusal(at, disks_of, level, replaces):
        with pytest.raises(CallerError, match=reason):
            apply(state, join)
    else:
        apply(state, join)
    if reason or disks_of in MEMBERS:
        assert state.cluster.dump() == before
    else:
        staying = {(node.address, node.incarnation) for node in state.nodes if node.stays}
        others = {(address(node), identity(node)) for node in MEMBERS if node != replaces}
        assert staying == others | {(address(at), identity(9))}
