"""Elections in which the candidate crashes before its disk has synced, with and without `durable_candidacy`."""

from __future__ import annotations

from random import Random

import pytest

from iotdb_cluster.raft import LOCAL_APPEND, LOCAL_APPLY, Config, ConfState, HardState, Message, MessageType, RawNode
from tests.raft.memory_log import MemoryLog

VOTERS = (1, 2, 3)


class StallingGroup:
    """Three replicas with asynchronous writes. A `stalled` replica's writes wait, and a restart discards them."""

    def __init__(self, durable_candidacy: bool) -> None:
        self._durable_candidacy = durable_candidacy
        self.logs = {number: MemoryLog(ConfState(VOTERS)) for number in VOTERS}
        self.nodes: dict[int, RawNode] = {}
        self.stalled: set[int] = set()
        self.in_flight: list[Message] = []
        for number in VOTERS:
            self.restart(number)

    def restart(self, number: int) -> None:
        self.stalled.discard(number)
        config = Config(
            number,
            self.logs[number],
            Random(number),
            async_storage_writes=True,
            pre_vote=False,
            check_quorum=False,
            durable_candidacy=self._durable_candidacy,
        )
        self.nodes[number] = RawNode(config)

    def exchange(self, *links: tuple[int, int]) -> None:
        """Deliver messages on these (source, target) links until there are none. Other messages stay in flight."""
        while True:
            for node in self.nodes.values():
                while node.has_ready():
                    for message in node.ready().messages:
                        self._dispatch(node, message)
            message = next((message for message in self.in_flight if (message.source, message.to) in links), None)
            if message is None:
                return
            self.in_flight.remove(message)
            self.nodes[message.to].step(message)

    def _dispatch(self, node: RawNode, message: Message) -> None:
        if message.to == node.id:
            node.step(message)
        elif message.to not in (LOCAL_APPEND, LOCAL_APPLY):
            self.in_flight.append(message)
        elif message.to == LOCAL_APPLY or node.id not in self.stalled:
            if message.to == LOCAL_APPEND:
                log = self.logs[node.id]
                log.append(message.entries)
                if message.term:
                    log.hard_state = HardState(message.term, message.vote, message.commit)
            for response in message.responses:
                self._dispatch(node, response)


def commit_while_stalled(durable_candidacy: bool) -> tuple[StallingGroup, int]:
    """Let leader 1 commit an entry that replica 2 has synced and replica 3 has only received. Return its index."""
    group = StallingGroup(durable_candidacy)
    links = ((1, 2), (2, 1), (1, 3), (3, 1))
    group.nodes[1].campaign()
    group.exchange(*links)
    group.stalled.add(3)
    group.nodes[1].propose([b"acknowledged"])
    group.exchange(*links)
    assert group.nodes[1].commit == group.nodes[3].last_index == group.logs[3].last_index() + 1
    return group, group.nodes[1].commit


@pytest.mark.parametrize("durable_candidacy", [True, False])
def test_delayed_grant_does_not_elect_a_candidate_that_lost_the_log_it_advertised(durable_candidacy: bool) -> None:
    """Without `durable_candidacy` it does, although the candidate's own vote is durable by then."""
    group, committed = commit_while_stalled(durable_candidacy)
    group.nodes[3].campaign()
    group.exchange((3, 2))
    grants = [message for message in group.in_flight if message.type is MessageType.VOTE_RESP and not message.reject]
    assert len(grants) == (0 if durable_candidacy else 1)
    group.restart(3)
    group.nodes[3].campaign()
    group.exchange()
    assert group.logs[3].hard_state[:2] == (2, 3)
    assert group.nodes[3].last_index < committed
    group.exchange((2, 3))
    assert group.nodes[3].is_leader is not durable_candidacy
    if durable_candidacy:  # the voters see the shorter log, and refuse
        group.exchange((3, 1), (1, 3), (3, 2), (2, 3))
        assert not group.nodes[3].is_leader


@pytest.mark.parametrize("durable_candidacy", [True, False])
def test_candidate_does_not_win_one_term_before_and_after_a_crash(durable_candidacy: bool) -> None:
    """Without `durable_candidacy` it does."""
    group = StallingGroup(durable_candidacy)
    group.stalled.add(3)
    terms_won = []
    for _ in range(2):
        group.nodes[3].campaign()
        group.exchange((3, 1), (3, 2))
        group.exchange((1, 3), (2, 3))
        if group.nodes[3].is_leader:
            terms_won.append(group.nodes[3].term)
        group.in_flight.clear()
        group.restart(3)
    assert terms_won == ([1] if durable_candidacy else [1, 1])
