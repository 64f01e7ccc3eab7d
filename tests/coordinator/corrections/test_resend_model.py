"""Random histories of lost responses and crashes execute each statement as often as its client intends."""

import asyncio
from collections import defaultdict
from itertools import count, product
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from msgspec import structs

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.coordinator.corrections import batches
from iotdb_cluster.coordinator.corrections.resends import ResendGuard
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.data.receipt_entries import FindReceipts, OpenReceipt
from iotdb_cluster.data.receipts import find_receipts, settle_receipts
from iotdb_cluster.meta import MetaState
from iotdb_cluster.rpc.deliveries import Delivery
from iotdb_cluster.rpc.handler import Session
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.stub_nodes import StubCluster, StubNode, simulate, sleep_ms

INCREMENT, OTHER, RESET = "UPDATE m SET v = v + 1", "UPDATE n SET v = v + 1", "UPDATE m SET v = 0"
INSERT, USE = "INSERT INTO m VALUES (1, 1)", "USE plant"
ERRORS = {
    "UPDATE": CallerError(Status.SQL_PARSE_ERROR, "incomplete", detailed_code=700),
    "DELETE FROM missing": CallerError(Status.QUERY_PROCESS_ERROR, "no table", detailed_code=550),
    "DELETE FROM empty": OutcomeUnknown("slow delete"),
    "INSERT INTO empty VALUES (1)": OutcomeUnknown("slow insert"),
}
LOSSES = "disconnected", "reset", "unacknowledged", "closed 3000"
ARRIVALS = "received", "idle", "acknowledged late", "closed 3001"


@pytest.fixture(scope="module")
def state() -> MetaState:
    with Trial(1) as trial:
        for text in "CREATE DATABASE plant", *(f"CREATE TABLE {name} (v INT32)" for name in ("m", "n", "empty")):
            SqlSession(trial)(text)
        return trial.state()


class Coordinators(StubCluster):
    """The guards of three nodes, over schema slots that hold only receipts. A statement just enters `executed`."""

    table_storage = str

    def __init__(self, state: MetaState) -> None:
        super().__init__(state)
        self.paths = {name: state.tables.get("plant", name).storage_path for name in "mn"}
        self.slots = {path: SimpleNamespace(receipts={}) for path in self.paths.values()}
        self.retired = defaultdict[int, asyncio.Event](asyncio.Event)
        self.numbers = count(1)
        self.guards: dict[int, ResendGuard] = {}
        self.executed: list[str] = []
        self.delays_ms: dict[int, int] = {}  # of each statement, by node
        self.crash: tuple[str, bool] | None = None  # a statement, and whether its commit is under way
        for node in 1, 2, 3:
            self.restart(node)

    def restart(self, node: int) -> None:
        self.guards[node] = ResendGuard(StubNode(self, node), self)

    async def propose_at_schema_slot(self, storage: str, body: Any, _: Any) -> Any:
        await sleep_ms(1)
        if (slot := self.slots.get(storage)) is None:
            raise CallerError(Status.TIMESERIES_NOT_EXIST, "no rows")
        if not isinstance(body, OpenReceipt):
            return (find_receipts if isinstance(body, FindReceipts) else settle_receipts)(slot, body)
        slot.receipts.pop(body.replaces, None)
        earlier = [item for item in slot.receipts.values() if item.key == body.receipt.key and item.is_committed]
        slot.receipts[body.receipt.token] = body.receipt
        return earlier

    async def wait_until_retired(self, _: str, number: int, __: Any) -> None:
        await self.retired[number].wait()

    def retire(self, storage: str, number: int, is_committed: bool) -> None:
        receipts = self.slots[storage].receipts
        for token, receipt in receipts.items():
            if receipt.number == number and is_committed:
                receipts[token] = structs.replace(receipt, is_committed=True)
        self.retired[number].set()

    async def correct(self, node: int, session: Session, text: str) -> None:
        storage, number = self.paths[text.split()[1]], next(self.numbers)
        correction = SimpleNamespace(key=text.partition("/*")[0], is_repeatable="+" not in text)
        with self.guards[node].protect(session, correction, storage) as check:
            try:
                await check(number)
            except CallerError:
                self.retire(storage, number, False)
                raise
            if self.crash and self.crash[0] == text:
                asyncio.get_running_loop().call_later(0.05, self.retire, storage, number, self.crash[1])
                raise ConnectionAbortedError
            self.retire(storage, number, True)

    async def send(self, node: int, batch: list[str], delivery: Delivery | None, user: str = "root") -> list[Any]:
        database = None if USE in batch[0] else "plant"
        session = Session(1, user, "Z", "test", tables=True, database=database, delivery=delivery)

        async def run(text: str) -> CallerError | None:
            await sleep_ms(self.delays_ms.get(node, 0))
            try:
                if " SET " in text:
                    await self.correct(node, session, text)
            except CallerError as error:
                return error
            self.executed.append(text)
            return ERRORS.get(text.partition("/*")[0])

        return await batches.BatchGuard(self.nodes[node], self, self, self.guards[node]).execute(session, batch, run)

    async def call(self, node: int, batch: list[str], ending: str = "received", user: str = "root") -> list[Any]:
        """Send statements, and let their response meet one of the `LOSSES` or `ARRIVALS`."""
        self.executed = []
        self.delivery = delivery = Delivery()
        outcomes = await self.send(node, batch, delivery, user)
        acknowledged_ms = self.monotonic_ms() + {"unacknowledged": 10**9, "acknowledged late": 30}.get(ending, 0)
        delivery.is_in_transit = lambda: self.monotonic_ms() < acknowledged_ms
        if ending != "disconnected":
            delivery.mark_sent()
        await sleep_ms(5)
        if ending == "received":
            delivery.mark_received()
        elif ending in ("disconnected", "reset"):
            delivery.mark_broken()
        elif ending.startswith("closed"):
            delivery.mark_closed(self.monotonic_ms())
            self.skipped_ms += int(ending.split()[1])
        return outcomes

    async def check_cleanup(self, batch: list[str], deliveries: list[Delivery]) -> None:
        """Assert that only the receipts of the last execution remain once all responses have arrived."""
        for delivery in deliveries:
            delivery.mark_received()
        for node in 1, 2:
            await self.call(node, batch)
        are_sent = [receipt.is_sent for slot in self.slots.values() for receipt in slot.receipts.values()]
        assert are_sent == [True for text in batch if " SET " in text]


def check_outcomes(batch: list[str], outcomes: list[Any], skipped: int, began_ms: int) -> None:
    """Assert that skipped statements report their first execution, of which two failures are remembered."""
    failures = 0
    time = time_text(began_ms, "ms")
    for position, (text, outcome) in enumerate(zip(batch, outcomes, strict=True)):
        error = ERRORS.get(text.partition("/*")[0])
        if position >= skipped or text.startswith(("USE", "SET")):
            assert outcome is error
        elif failures >= 2:
            assert f"at {time}, and may have failed" in outcome.message
        elif error is None:
            assert f"already been applied, at {time}" in outcome.message
        else:
            assert (outcome.code, outcome.detailed_code) == (error.code, error.detailed_code)
            assert f"failed at {time}: {error.message}" in outcome.message
        failures += error is not None


async def run_history(cluster: Coordinators, rng: Random, batch: list[str]) -> None:
    done = None  # the number of statements that a lost execution has ended
    deliveries = []
    for _ in range(10):
        if done is None:
            began_ms = cluster.wall_ms()
        start = done or 0
        ahead = [position for position in range(start, len(batch)) if " SET " in batch[position]]
        if ahead and len(batch) > 1 and rng.random() < 0.4:
            position, is_committed = rng.choice(ahead), rng.random() < 0.5
            with patch.object(cluster, "crash", (batch[position], is_committed)), pytest.raises(ConnectionAbortedError):
                await cluster.call(3, batch)
            done = position + is_committed
        else:
            position = len(batch)
            is_uncertain = any("DELETE FROM empty" in text for text in batch[start:])
            node = rng.randint(1, 3 if ahead and not is_uncertain else 2)
            ending = "received" if node == 3 else rng.choice(LOSSES + ARRIVALS)
            check_outcomes(batch, await cluster.call(node, batch, ending), start, began_ms)
            done = position if (ending in LOSSES or is_uncertain) and batch != [RESET] else None
        repeated = [text for text in batch[:start] if text.startswith(("USE", "SET"))]
        assert cluster.executed == repeated + batch[start:position]
        cluster.restart(3)  # only the receipts tell what this node has done
        if deliveries and deliveries[-1].is_in_transit():
            deliveries[-1].mark_broken()
        deliveries.append(cluster.delivery)
    if not any("DELETE FROM empty" in text for text in batch):
        await cluster.check_cleanup(batch, deliveries)


@pytest.mark.parametrize("seed", range(24))
def test_a_resend_continues_where_the_lost_execution_has_ended(state: MetaState, seed: int) -> None:
    rng = Random(seed)
    texts = [
        INCREMENT,
        *rng.choices([INCREMENT, OTHER, INSERT, USE, "SET SQL_DIALECT = TABLE", "", *ERRORS], k=seed % 8),
    ]
    rng.shuffle(texts)
    batch = [f"{text}/* {position} */" for position, text in enumerate([USE] * (seed % 2) + texts)]
    with patch.object(batches, "FAILURES_MAX", 2):
        simulate(run_history(Coordinators(state), rng, batch if seed else [RESET]))


@pytest.mark.parametrize(
    ("batch", "runs_again"),
    [
        ([INSERT, INSERT], True),
        ([RESET, RESET], True),
        ([INSERT, RESET, "DELETE FROM m WHERE w > 1"], True),
        (["DELETE FROM m WHERE time = 1", INSERT], True),
        ([RESET, INSERT], False),
        ([INSERT, RESET, INSERT, RESET], False),
        (["INSERT INTO m SELECT * FROM n", RESET], False),
        (["DELETE FROM m WHERE v = 0", RESET], False),
        (["UPDATE m SET w = v", RESET], False),
    ],
)
def test_only_a_harmless_batch_runs_again(state: MetaState, batch: list[str], runs_again: bool) -> None:
    async def scenario(cluster: Coordinators) -> None:
        await cluster.call(1, batch, "reset")
        assert not any(await cluster.call(2, batch, user="anna"))
        assert not any(await cluster.call(2, [INSERT, *batch]))
        assert not any(await cluster.send(2, [RESET, INCREMENT], None))
        assert not any(await cluster.call(2, [RESET]))
        await cluster.call(2, batch)
        assert cluster.executed == batch * runs_again

    simulate(scenario(Coordinators(state)))


@pytest.mark.parametrize(("age_ms", "is_known"), [(600_000, True), (600_001, False)])
def test_a_node_remembers_a_batch_for_ten_minutes(state: MetaState, age_ms: int, is_known: bool) -> None:
    async def scenario(cluster: Coordinators) -> None:
        await cluster.call(1, [INCREMENT, INSERT], "reset")
        cluster.slots[cluster.paths["m"]].receipts.clear()
        cluster.skipped_ms += age_ms
        assert any(await cluster.call(2, [INCREMENT, INSERT])) == is_known

    cluster = Coordinators(state)
    cluster.rate = 0
    simulate(scenario(cluster))


@pytest.mark.parametrize(
    ("delays_ms", "loser", "loss_ms", "executed", "errors"),
    [
        ((2_000, 0), None, 0, (2, 2), ["", ""]),
        ((1_000, 0), 0, 50, (1, 1), ["", "already been applied"]),
        ((3_000, 0), 0, 50, (1, 1), ["", "is still running"]),
        ((2_000, 0), 1, 50, (1, 1), ["", "its client has disconnected"]),
        *(((2_000, 0), loser, 3_000, (2, 1), ["has stopped here", ""]) for loser in (0, 1)),
        *(((2_000, 2_000), loser, 3_000, (2, 1), ["", "has stopped here"]) for loser in (0, 1)),
    ],
)
def test_concurrent_batches_both_correct_only_if_both_keep_their_clients(
    state: MetaState, delays_ms: Any, loser: int | None, loss_ms: int, executed: Any, errors: list[str]
) -> None:
    async def scenario(cluster: Coordinators) -> None:
        batch, deliveries = [INSERT, INCREMENT, OTHER], [Delivery(), Delivery()]
        cluster.delays_ms = dict(enumerate(delays_ms, 1))
        if loser is not None:
            asyncio.get_running_loop().call_later(loss_ms / 1000, deliveries[loser].mark_broken)
        first = asyncio.create_task(cluster.send(1, batch, deliveries[0]))
        await sleep_ms(100)
        responses = await asyncio.gather(first, cluster.send(2, batch, deliveries[1]))
        assert [*map(cluster.executed.count, batch)] == [*executed, executed[1]]
        for (outcomes, error), position in product(zip(responses, errors, strict=True), (1, 2)):
            assert len(outcomes) == len(batch)
            assert error in outcomes[position].message if error else outcomes[position] is None

    simulate(scenario(Coordinators(state)))


@pytest.mark.parametrize("batch", [[INCREMENT], [INCREMENT, INSERT]])
def test_each_response_that_is_lost_later_stops_one_resend(state: MetaState, batch: list[str]) -> None:
    async def scenario(cluster: Coordinators) -> None:
        deliveries = []
        for node in 1, 2:
            await cluster.call(node, batch, "idle")
            deliveries.append(cluster.delivery)
        assert len(cluster.slots[cluster.paths["m"]].receipts) == 2
        for delivery in deliveries:
            asyncio.get_running_loop().call_later(0.05, delivery.mark_broken)
        cluster.delays_ms[3] = 100  # a batch is judged before the losses, and a single statement after them
        refusals = [any(await cluster.call(3, batch)) for _ in range(4)]
        assert refusals == ([False, True, True, False] if len(batch) > 1 else [True, True, False, False])

        with patch.object(cluster, "propose_at_schema_slot", side_effect=OutcomeUnknown("no quorum")):
            assert all("changed nothing" in error.message for error in await cluster.call(1, batch))
        assert not cluster.executed

    simulate(scenario(Coordinators(state)))
