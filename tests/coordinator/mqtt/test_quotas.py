"""The count of kept messages on each node against a list of the messages that the node can know."""

import sqlite3
from contextlib import closing
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.mqtt.quotas import AccountKey, KeptQuotas
from tests.support.stub_nodes import StubCluster, StubNode, simulate

SENDERS = AccountKey("anna", "1"), AccountKey("anna", "2"), AccountKey("bert", "3")
LIMITS = {"mqtt_kept_account_bytes_max": 8, "mqtt_kept_bytes_max": 16}


class SqliteTable:
    """A stand-in for `KeptTable` that counts its queries."""

    exists = True
    time_of = int

    def __init__(self, database: sqlite3.Connection) -> None:
        self.execute = database.execute
        self.execute("CREATE TABLE kept (time, user_name, account, bytes)")
        self.is_readable = True
        self.queries = 0

    async def select(self, columns: str, condition: str, clauses: str) -> list[Any]:
        if not self.is_readable:
            raise OutcomeUnknown("no quorum")
        self.queries += 1
        return self.execute(f"SELECT {columns} FROM kept WHERE {condition} {clauses}").fetchall()

    def messages(self) -> list[tuple[AccountKey, int]]:
        return [(AccountKey(user, account), size) for _, user, account, size in self.execute("SELECT * FROM kept")]


def shares(messages: list[tuple[AccountKey, int]], sender: AccountKey) -> tuple[float, float]:
    return sum(size for _, size in messages) / 16, sum(size for own, size in messages if own == sender) / 8


async def run_history(rng: Random, table: SqliteTable) -> None:
    cluster = StubCluster(SimpleNamespace(restoring=False), rate=0)
    quotas = [KeptQuotas(StubNode(cluster, node, **LIMITS), table) for node in (0, 1)]
    polls = [node.runner.jobs["mqtt_quotas"].run_round for node in cluster.nodes.values()]
    known: dict[int, list[tuple[AccountKey, int]]] = {}  # a node that is missing must count all messages
    recounted_ms = {}
    behind: set[int] = set()  # the nodes that have not counted since the last write
    for _ in range(600):
        node, sender = rng.randrange(2), rng.choice(SENDERS)
        action = rng.choice(["keep"] * 8 + ["poll"] * 8 + ["discard", "restore", "outage"])
        edge_ms = recounted_ms.get(node, 0) + 600_000 + rng.randrange(2) - cluster.skipped_ms
        cluster.skipped_ms += rng.choice([0, 0, 1, 30_000, 60_000, max(0, edge_ms)])
        table.queries = 0
        if action in ("discard", "restore"):
            table.execute("DELETE FROM kept WHERE account = ?", [sender.account])
            known.clear()
            cluster.state.restoring = action == "restore"
            for notify in polls if action == "restore" else [quotas[node].announce_removal]:
                await notify()
            cluster.state.restoring = False
        elif action == "outage" and node in behind and node in known:
            table.is_readable = False
            with pytest.raises(OutcomeUnknown):
                await polls[node]()
            table.is_readable = True
        if action != "discard":
            await (polls[node] if action == "poll" else quotas[node].prepare)()

        is_recount = node not in known or (action == "poll" and cluster.skipped_ms - recounted_ms[node] > 600_000)
        assert table.queries == (is_recount or (action == "poll" and node in behind))
        if table.queries:
            known[node] = table.messages()
            behind.discard(node)
        if is_recount:
            recounted_ms[node] = cluster.skipped_ms
        if action == "outage":  # what the node keeps from now on would count twice until the second count
            await quotas[node].announce_removal()
            known = {node: table.messages()}
            recounted_ms[node] = cluster.skipped_ms
            behind.discard(node)
        if action == "keep":
            size, share_max = rng.randint(1, 2), rng.choice([0.5, 0.75, 1])
            has_room = max(shares(known[node], sender)) < share_max
            assert quotas[node].admit(sender, size, share_max) == has_room
            if has_room:
                time = cluster.wall_ms() - rng.choice([0, 60_000])  # a write may take this long
                table.execute("INSERT INTO kept VALUES (?, ?, ?, ?)", [time, *sender, size])
                quotas[node].record_write(has_failed=False)
                known[node].append((sender, size))
                behind = {0, 1}
        assert quotas[node].messages == len(known[node])
        assert (quotas[node].total_share, quotas[node].share_of(sender)) == shares(known[node], sender)


@pytest.mark.parametrize("seed", range(2))
def test_a_node_counts_its_own_messages_at_once_and_others_after_a_poll(seed: int) -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        simulate(run_history(Random(seed), SqliteTable(database)))
