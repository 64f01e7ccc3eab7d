"""The fault injector (*nemesis*): injects the faults of a `FaultPlan` at its rates.

Faults overlap, and each is undone some time later. A node that went down, for any reason, is restarted after a while
with its disk faults cleared.
"""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import permutations
from typing import Final

from iotdb_cluster.cluster.membership.bootstrap import NodeRejected
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.node import ClusterNode
from tests.simulator.file_loss import DiskImage, draw_loss, flip_random_bit, put_back, take_image
from tests.simulator.gray_faults import GrayFaults
from tests.simulator.parameters import FAILING_DISK_OPERATIONS, LEFT_SICK, STALE, FaultPlan
from tests.simulator.topology import Topology
from tests.simulator.transport import NetworkFaults
from tests.simulator.world import Simulation

ROUND_MS: Final = 50.0
STUTTER_MS: Final = ((100.0, 700.0), (5.0, 60.0))  # how long a stuttering process is paused, and runs
STALE_MS: Final = (1_200.0, 2_600.0)  # how long a leader is isolated from its successor
SLOW_DISK_MS: Final = (20.0, 300.0)
SLOW_SYNC_MS: Final = (80.0, 250.0)
MAJORITY_MS: Final = (600.0, 1_500.0)  # how long a leader has just one follower, before both lose power
LEADER_DOWN_MS: Final = (3_000.0, 5_000.0)  # how long the leader then stays down
FIREWALL_MS: Final = (2_000.0, 8_000.0)
STALL_MS: Final = (500.0, 5_000.0)  # how long syncs stall during an election
OUTAGE_MS: Final = (1_100.0, 2_000.0)  # how long all links are cut to cause elections
STALL_CRASH_SHARE: Final = 0.75  # fraction of those stalls that end in a crash
QUICK_RESTART_MS: Final = (20.0, 200.0)
DATA_DIRECTORY: Final = "/data/data"
LEADER_FAULTS: Final = ("transfer", "power cut of a majority")


class Nemesis:
    """Injects random faults into a simulated cluster during `run`. `leave_out` and `clear_faults` end them."""

    def __init__(
        self,
        simulation: Simulation,
        rng: random.Random,
        names: Sequence[str],
        running: Mapping[str, ClusterNode],
        plan: FaultPlan,
        chase: Callable[[str, float], None],
        ports: Mapping[str, Sequence[int]],
        topology: Topology | None = None,
    ) -> None:
        """Prepare the faults. `ports` has the ports between nodes, by kind of traffic.

        `chase(node, ms)` starts clients that read through one node while others write through the rest.
        """
        self._topology = topology or Topology()
        self._simulation = simulation
        self._random = rng
        self._names = list(names)
        self._running = running
        self._plan = plan
        self._chase = chase
        self._ports = ports
        self._restart_times: dict[str, float] = {}  # when a node that is down starts again
        self._scheduled: list[tuple[float, Callable[[], None]]] = []
        self._failed: set[str] = set()  # nodes whose disks have failed at some time
        self.corrupt_node = ""  # the node with a flipped bit or a lost checkpoint: it may refuse to serve
        self._damaged_node = ""  # the only node whose files are flipped or lost, so that the others have intact copies
        self._older_files: DiskImage = {}  # of its data directory, before its previous loss
        self._left_out: Sequence[str] = ()
        self._majority_until = 0.0  # when the last power cut of a majority is over
        self.keeps_faults = False  # while set, no fault begins or ends, and the plan's time does not run
        self.crashes = 0
        self.event_log: list[str] = []
        self._gray = GrayFaults(simulation, rng, self._log)
        self.injectors = self._build_injectors()
        simulation.expected = self._is_expected

    def _is_expected(self, name: str, error: BaseException) -> bool:
        """Return whether injected faults explain a node's exit. A disk error must not be reported as corruption."""
        self._log(name, "stops:", repr(error))
        if isinstance(error, CorruptData):
            return name == self.corrupt_node
        return name in self._failed and isinstance(error, OSError | SystemFault) and not isinstance(error, NodeRejected)

    def _log(self, *words: object) -> None:
        self.event_log.append(f"{self._simulation.now_ms / 1000:.3f} {' '.join(map(str, words))}")
        self._simulation.trace("nemesis", *words)

    async def run(self) -> None:
        """Inject faults for the plan's duration, undoing expired ones and restarting crashed nodes."""
        rng, plan, simulation = self._random, self._plan, self._simulation
        simulation.network.faults = plan.network
        end = simulation.now_ms + plan.faults_ms
        next_ms = simulation.now_ms + rng.uniform(*plan.between_ms)
        while simulation.now_ms < end:
            await asyncio.sleep(ROUND_MS / 1000)
            if self.keeps_faults:
                end += ROUND_MS
                continue
            self._run_scheduled(simulation.now_ms)
            self._restart_due_nodes(simulation.now_ms)
            if simulation.now_ms >= next_ms:
                next_ms = simulation.now_ms + rng.uniform(*plan.between_ms)
                self._inject(rng.choice(plan.kinds))

    def _run_scheduled(self, now: float) -> None:
        due = [undo for due_ms, undo in self._scheduled if due_ms <= now]
        self._scheduled = [(due_ms, undo) for due_ms, undo in self._scheduled if due_ms > now]
        for undo in due:
            undo()

    def _restart_due_nodes(self, now: float) -> None:
        for name in self._names:
            if self._simulation.is_running(name):
                continue
            if name not in self._restart_times:
                self._restart_times[name] = now + self._random.uniform(*self._plan.down_ms)
            elif self._restart_times[name] <= now:
                self._start(name)

    def _start(self, name: str) -> None:
        self._restart_times.pop(name, None)
        self._repair_disk(name)
        self._log(name, "starts")
        self._simulation.restart(name)

    def _repair_disk(self, name: str) -> None:
        disk = self._simulation.nodes[name].disk
        disk.rules.clear()
        disk.capacity = None
        disk.cut_at = None

    def _schedule_undo(self, undo: Callable[[], None]) -> None:
        self._scheduled.append((self._simulation.now_ms + self._random.uniform(*self._plan.lasting_ms), undo))

    # --- faults -------------------------------------------------------------------------------------------------------

    def _leads(self, name: str) -> bool:
        node = self._running.get(name)
        return node is not None and bool(node.leading())

    def _inject(self, kind: str) -> None:
        """Inject one fault of this kind into a random running node, preferring a leader for faults aimed at one."""
        running = [name for name in self._names if self._simulation.is_running(name)]
        if not running:
            return
        victim = self._random.choice(running)
        if "leader" in kind or kind in LEADER_FAULTS:
            victim = self._random.choice([name for name in running if self._leads(name)] or running)
        base_kind = kind.removeprefix("leader ")
        self.injectors[base_kind](victim, [name for name in self._names if name != victim])

    def _build_injectors(self) -> dict[str, Callable[[str, Sequence[str]], None]]:
        """Return the function `inject(victim, other nodes)` for each kind of fault, without the prefix "leader "."""
        return {
            **{kind: partial(self._inject_gray, kind) for kind in self._gray.injectors},
            "crash": lambda victim, _: self._crash(victim),
            "crash at a disk call": lambda victim, _: self._crash_at_disk_call(victim),
            "all crash": lambda _, __: self._crash_all(self._names),
            "domain crash": lambda victim, _: self._crash_all(self._topology.failing_with(victim, self._names)),
            "domain partition": lambda victim, _: self._cut_domain(victim),
            "pause": lambda victim, _: self._pause(victim),
            "stutter": lambda victim, _: self._start_stutter(victim),
            "partition": lambda victim, others: self._cut(_both_directions(victim, others)),
            "bridge": self._cut_one_link,
            "some ports": self._cut_some_ports,
            "all but heartbeats": self._cut_all_but_heartbeats,
            "drop": lambda victim, _: self._drop(victim),
            "slow network": lambda _, __: self._slow_network(),
            "transfer": lambda victim, _: self._transfer(victim),
            "clock": lambda victim, _: self._jump_clock(victim),
            "disk error": lambda victim, _: self._fail_disk(victim),
            "full disk": lambda victim, _: self._fill_disk(victim),
            "slow disk": lambda victim, _: self._slow_disk(victim),
            "flip": lambda victim, _: self._flip(victim),
            "lost file": lambda victim, _: self._lose_file(self._damaged_node or victim),
            "stale leader": self._isolate_leader,
            "power cut of a majority": self._cut_majority_power,
            "stall in an election": self._stall_in_election,
        }

    def _inject_gray(self, kind: str, victim: str, others: Sequence[str]) -> None:
        self._schedule_undo(self._gray.injectors[kind](victim, others))

    def _crash_all(self, names: Sequence[str]) -> None:
        for name in names:
            if self._simulation.is_running(name):
                self._crash(name)

    def _cut_domain(self, victim: str) -> None:
        inside = self._topology.failing_with(victim, self._names)
        outside = [name for name in self._names if name not in inside]
        self._cut([link for name in inside for link in _both_directions(name, outside)])

    def _pause(self, victim: str) -> None:
        self._log(victim, "pauses")
        self._simulation.pause(victim)
        self._schedule_undo(lambda: self._simulation.resume(victim))

    def _start_stutter(self, victim: str) -> None:
        self._log(victim, "stutters")
        self._stutter(victim, self._simulation.now_ms + self._random.uniform(*self._plan.lasting_ms))

    def _jump_clock(self, victim: str) -> None:
        rng = self._random
        jump = rng.choice((1.0, -1.0)) * rng.choice((100.0, 5_000.0, 3_600_000.0)) * rng.random()
        self._log(victim, f"clock jumps by {jump:.0f} ms")
        self._simulation.nodes[victim].clock.jump(jump)

    def _cut_one_link(self, victim: str, others: Sequence[str]) -> None:
        """Cut the link between the victim and one other node. The remaining nodes still reach both."""
        self._cut(_both_directions(victim, [self._random.choice(others)]))

    def _cut_some_ports(self, victim: str, others: Sequence[str]) -> None:
        ports = self._ports[self._random.choice(sorted(self._ports))]
        pairs = _both_directions(victim, others)
        self._cut(self._random.choice((pairs, pairs[:2], pairs[:1])), ports)

    def _cut_all_but_heartbeats(self, victim: str, others: Sequence[str]) -> None:
        """Block the victim's meta and data ports but not its heartbeats, for long enough that a leader steps down."""
        undo = self._block(_both_directions(victim, others), (*self._ports["meta"], *self._ports["data log"]))
        self._scheduled.append((self._simulation.now_ms + self._random.uniform(*FIREWALL_MS), undo))

    def _drop(self, victim: str) -> None:
        self._log("drop connections of", victim)
        self._simulation.network.drop_connections(victim)

    def _cut(self, pairs: Sequence[tuple[str, str]], ports: Sequence[int] = ()) -> None:
        undo = self._block(pairs, ports)
        self._schedule_undo(undo)

    def _block(self, pairs: Sequence[tuple[str, str]], ports: Sequence[int] = ()) -> Callable[[], None]:
        """Block traffic for these (source, target) pairs, and return a function that unblocks it."""
        network = self._simulation.network
        self._log("block", " ".join(f"{source}>{target}" for source, target in pairs), *ports)
        for source, target in pairs:
            network.block(source, target, ports)

        def undo() -> None:
            for source, target in pairs:
                network.unblock(source, target, ports)

        return undo

    def _stutter(self, name: str, until: float) -> None:
        """Pause and resume a node repeatedly until the time `until`, like a process that is starved of CPU."""
        rng, simulation = self._random, self._simulation
        paused_ms, running_ms = STUTTER_MS

        def resume() -> None:
            simulation.resume(name)
            if simulation.now_ms < until:
                self._scheduled.append((simulation.now_ms + rng.uniform(*running_ms), pause))

        def pause() -> None:
            if simulation.is_running(name):
                simulation.pause(name)
                self._scheduled.append((simulation.now_ms + rng.uniform(*paused_ms), resume))

        pause()

    def _isolate_leader(self, victim: str, others: Sequence[str]) -> None:
        """Isolate a leader so that it does not learn of its successor, while clients use both sides."""
        rng, simulation = self._random, self._simulation
        manner, duration_ms = rng.choice(STALE), rng.uniform(*STALE_MS)
        self._log(victim, "remains a stale leader:", manner)
        self._chase(victim, duration_ms + 800.0)
        end = simulation.now_ms + duration_ms
        if manner == "stutter":
            self._stutter(victim, end)
        links = [(other, victim) for other in others]
        if manner != "deaf":
            links += [(victim, other) for other in others]
        ports = self._ports["data"] if manner == "data ports" else ()
        self._scheduled.append((end, self._block(links, ports)))
        if manner == "paused":
            simulation.pause(victim)
            self._scheduled.append((end - rng.uniform(200.0, 900.0), lambda: simulation.resume(victim)))

    def _transfer(self, victim: str) -> None:
        node = self._running.get(victim)
        led = [group for group in node.replicas() if group.leads] if node is not None else []
        if not led:
            return
        group = self._random.choice(led)
        target = self._random.choice(sorted(member for member in group.nodes if member != group.replica))
        self._hand_over(victim, group, target)

    def _hand_over(self, leader: str, group: RaftGroup, target: int) -> None:
        self._log(leader, "hands over group", group.id, "to replica", target)
        self._simulation.run_as(leader, self._running[leader].context.driver.transfer_leader, group, target)

    def _flip(self, victim: str) -> None:
        """Flip a bit in the victim's files, unless another node has been damaged."""
        if self._damaged_node in ("", victim):
            location = flip_random_bit(self._simulation.nodes[victim].disk, self._random)
            if location:
                self.corrupt_node = self._damaged_node = victim
                self._log(victim, "has a flipped bit in", location)

    def _lose_file(self, victim: str) -> None:
        """Crash a node, and delete, truncate or put back an older version of a file or directory of a data group."""
        disk = self._simulation.nodes[victim].disk
        if not any("/units/" in path for path, _ in disk.files(DATA_DIRECTORY)):
            return
        if self._simulation.is_running(victim):
            self._crash(victim)
        self._repair_disk(victim)
        current = take_image(disk, DATA_DIRECTORY)
        loss = draw_loss(self._random, current, self._older_files, DATA_DIRECTORY)
        if loss is None:
            return
        self._log(victim, "has", loss.path, loss.damage)
        put_back(disk, loss.applied_to(current, self._older_files), DATA_DIRECTORY)
        self._older_files = current
        self._damaged_node = victim
        if "/units" not in loss.path:  # shards must be repaired, but a checkpoint cannot be
            self.corrupt_node = victim

    def _crash(self, name: str) -> None:
        power = bool(self._random.randrange(3))
        self._log(name, "loses power" if power else "is killed")
        self._simulation.crash(name, power_cut=power)
        self.crashes += 1

    def _slow_network(self) -> None:
        network, usual = self._simulation.network, self._plan.network
        self._log("slow network")
        low = self._random.choice((1.0, 20.0, 80.0))
        network.faults = NetworkFaults((low, low * 3), usual.stall_rate, usual.stall_ms, usual.break_rate)

        def undo() -> None:
            network.faults = usual

        self._schedule_undo(undo)

    # --- disks --------------------------------------------------------------------------------------------------------

    def _crash_at_disk_call(self, victim: str) -> None:
        rng, disk = self._random, self._simulation.nodes[victim].disk
        disk.cut_power = bool(rng.randrange(3))
        disk.cut_at = disk.calls + rng.randint(1, rng.choice((5, 50, 300)))
        self._log(victim, "crashes at disk call", disk.cut_at)
        self.crashes += 1

    def _slow_disk(self, victim: str) -> None:
        rng = self._random
        self._log(victim, "has a slow disk")
        self._simulation.set_pace(victim, (rng.uniform(0.0, SLOW_DISK_MS[0]), rng.uniform(*SLOW_DISK_MS)))
        self._schedule_undo(lambda: self._simulation.set_pace(victim, None))

    def _fill_disk(self, victim: str) -> None:
        disk = self._simulation.nodes[victim].disk
        self._failed.add(victim)
        disk.capacity = disk.used_bytes + self._random.choice((0, 4096, 65536))
        self._log(victim, "disk is full at", disk.capacity)
        self._schedule_undo(lambda: self._repair_disk(victim))

    def _fail_disk(self, victim: str) -> None:
        rng, disk = self._random, self._simulation.nodes[victim].disk
        self._failed.add(victim)
        operation = rng.choice(FAILING_DISK_OPERATIONS)
        path = rng.choice(("", "/wal", "/data/data", "/system"))
        disk.inject(operation, path, rng.choice((errno.EIO, errno.ENOSPC)), rng.choice((1, 3, 100)))
        self._log(victim, "disk fails to", operation, path)
        self._schedule_undo(lambda: self._repair_disk(victim))

    def _cut_majority_power(self, victim: str, others: Sequence[str]) -> None:
        """Let a leader reach only a bare majority, including one slow disk; then cut the power of those two nodes.

        The slow node restarts at once, and the leader only after a new election. Acknowledged writes then survive only
        if the slow node really synced them.
        """
        rng, simulation = self._random, self._simulation
        running = [name for name in others if simulation.is_running(name)]
        if not running or simulation.now_ms < self._majority_until:  # two such faults would interfere
            return
        slow = rng.choice(running)
        behind = [name for name in others if name != slow]
        behind = behind[: len(self._names) // 2]
        self._log(victim, "and", slow, "will lose power")
        simulation.set_pace(slow, SLOW_SYNC_MS)
        unblock = self._block([(victim, other) for other in behind], self._ports["data log"])
        duration_ms = rng.uniform(*MAJORITY_MS)
        self._chase(victim, duration_ms)
        strikes_ms = simulation.now_ms + duration_ms
        self._majority_until = strikes_ms + LEADER_DOWN_MS[1]

        def strike() -> None:
            simulation.set_pace(slow, None)
            for name, away_ms in ((slow, rng.uniform(*QUICK_RESTART_MS)), (victim, rng.uniform(*LEADER_DOWN_MS))):
                if simulation.is_running(name):
                    self._log(name, "loses power")
                    simulation.crash(name)
                    self.crashes += 1
                    self._restart_times[name] = simulation.now_ms + away_ms

        self._scheduled.append((strikes_ms, strike))
        self._scheduled.append((self._majority_until, unblock))

    def _stall_in_election(self, victim: str, others: Sequence[str]) -> None:
        """Stall a node's syncs and cause elections. Usually the node crashes before the stall ends, and returns soon.

        Whatever it has told its peers meanwhile must survive, although its latest writes may be lost.
        """
        rng, simulation = self._random, self._simulation
        resume = self._gray.injectors["stalled syncs"](victim, others)
        end_ms = simulation.now_ms + rng.uniform(*STALL_MS) + self._cause_elections(victim, others)

        def end() -> None:
            if simulation.is_running(victim) and rng.random() < STALL_CRASH_SHARE:
                self._crash(victim)
                self._restart_times[victim] = simulation.now_ms + rng.uniform(*QUICK_RESTART_MS)
            resume()

        self._scheduled.append((end_ms, end))

    def _cause_elections(self, candidate: str, others: Sequence[str]) -> float:
        """Cause elections that `candidate` may win, and return the milliseconds until they can begin."""
        rng, simulation = self._random, self._simulation
        leaders = [name for name in others if simulation.is_running(name) and self._leads(name)]
        cause = rng.choice(("transfer", "crash", "outage")) if leaders else "outage"
        if cause == "outage":
            outage_ms = rng.uniform(*OUTAGE_MS)
            unblock = self._block(list(permutations(self._names, 2)))
            self._scheduled.append((simulation.now_ms + outage_ms, unblock))
            return outage_ms
        leader = rng.choice(leaders)
        if cause == "crash":
            self._crash(leader)
            return 0.0
        replicas = {group.id: group.replica for group in self._running[candidate].replicas()}
        for group in self._running[leader].replicas():
            if group.leads and group.id in replicas:
                self._hand_over(leader, group, replicas[group.id])
        return 0.0

    # --- ending the faults --------------------------------------------------------------------------------------------

    async def supervise(self) -> None:
        """Keep restarting stopped nodes after the faults, as a service manager would, except those left out."""
        while True:
            await asyncio.sleep(ROUND_MS / 1000)
            for name in self._names:
                if name not in self._left_out and not self._simulation.is_running(name):
                    self._start(name)

    def clear_faults(self, but: Sequence[str] = ()) -> None:
        """Undo all faults and start every node, except those that are left out."""
        self._left_out = but
        self._scheduled.clear()
        self._simulation.network.faults = NetworkFaults()
        self._simulation.network.heal()
        self._gray.clear()
        for name in self._names:
            self._repair_disk(name)
            self._simulation.set_pace(name, None)
            if name in but:
                continue
            self._simulation.resume(name)
            if not self._simulation.is_running(name):
                self._start(name)

    def keep_down(self, names: Sequence[str]) -> None:
        """Undo all faults, crash these nodes, and start all others."""
        self.clear_faults(but=names)
        for name in names:
            if self._simulation.is_running(name):
                self.injectors["crash"](name, ())

    def leave_out(self, names: Sequence[str], manner: str) -> None:
        """Heal all nodes except these, which stay faulty in the given `manner` (of `LEFT_OUT` or `LEFT_SICK`)."""
        self.clear_faults(but=names)
        for name in names:
            self._keep_unavailable(name, manner)

    def _keep_unavailable(self, name: str, manner: str) -> None:
        simulation, others = self._simulation, [other for other in self._names if other not in self._left_out]
        self._log(name, "is left out:", manner)
        running = simulation.is_running(name)
        if manner == "down" and running:
            simulation.crash(name)
            return
        if manner != "down" and not running:
            self._start(name)
        if manner == "paused":
            simulation.pause(name)
            return
        simulation.resume(name)
        if manner in LEFT_SICK:
            self._gray.injectors[manner](name, others)
        for other in others:
            if manner in ("cut off", "deaf"):
                simulation.network.block(other, name)
            if manner in ("cut off", "mute"):
                simulation.network.block(name, other)


def _both_directions(victim: str, others: Sequence[str]) -> list[tuple[str, str]]:
    """Return the (source, target) pairs for both directions between a node and each of the others."""
    return [pair for other in others for pair in ((victim, other), (other, victim))]
