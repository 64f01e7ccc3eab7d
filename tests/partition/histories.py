"""Random membership histories on a real meta state, with a model of which nodes are up and which hold the data.

Nodes fail and return, operators issue new commands, and the conductor performs steps in any order, partially or twice.
The invariants are checked independently after each command.
"""

from __future__ import annotations

from itertools import combinations
from random import Random
from typing import Any

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import LEVEL, META_GROUP, GroupRecord, MetaState, ReplicaRole, cluster_view, commands
from iotdb_cluster.partition import plan
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.partition.view import ClusterView
from tests.support.meta_model import AGREED, Meta, address

STEPS_MAX = 6_000  # per membership change
INTERVENTION_TURNS = 150  # turns after which the operator intervenes
JSON_EVERY = 10  # commands between two comparisons with a state that was loaded from a snapshot


def fewest_moves(counts: dict[int, int], groups: list[int]) -> int:
    """Return the fewest slot moves that spread all slots evenly over `groups`, by exhaustive search."""
    low, rest = divmod(sum(counts.values()), len(groups))
    return min(
        sum(max(0, count - (low + (group in above) if group in groups else 0)) for group, count in counts.items())
        for above in combinations(groups, rest)
    )


class History:
    """A random membership history. `run` executes it and raises AssertionError if an invariant fails."""

    def __init__(self, seed: int, slots: int) -> None:
        self.random = random = Random(seed)
        self.nodes = random.randint(1, 6)
        self.slots = slots
        self.meta = Meta.founded(self.nodes, replication=random.randint(1, 4))
        self.down: set[int] = set()
        self.holders = {group.id: {replica.id for replica in group.replicas} for group in self.state.groups}
        self.owners = list(self.state.table.owners)
        self.epochs = [1] * slots
        self.addresses = self.nodes  # addresses in use so far
        self.delayed: list[tuple[Any, ...]] = []  # commands that a conductor of an earlier view may still propose
        self.bound: int | None = None  # slot moves needed since the last membership decision
        self.moved = 0
        self.before: set[int] = set()  # moves that were in progress at that decision
        self.changes = 0

    @property
    def state(self) -> MetaState:
        return self.meta.state

    def view(self) -> ClusterView:
        return cluster_view(self.state)

    # --- commands and invariants --------------------------------------------------------------------------------------

    def do(self, command: Any, *fields: Any) -> Any:
        try:
            return self.meta.do(command, *fields)
        finally:
            self.update_holders()
            self.check_invariants()

    def try_command(self, command: Any, *fields: Any) -> bool:
        try:
            self.do(command, *fields)
        except CallerError:
            return False
        return True

    def update_holders(self) -> None:
        """Update which replicas hold each group's data, assuming that live members of a settled group catch up."""
        for group in self.state.groups:
            ids = {replica.id for replica in group.replicas}
            holders = self.holders.setdefault(group.id, set(ids))
            holders &= ids
            if group.settled and self.majority_up(group) and self.up_holders(group):
                holders |= {replica.id for replica in group.replicas if replica.node not in self.down}
        for group_id in set(self.holders) - {group.id for group in self.state.groups}:
            del self.holders[group_id]

    def up_holders(self, group: GroupRecord) -> set[int]:
        return {r.id for r in group.replicas if r.id in self.holders[group.id] and r.node not in self.down}

    @staticmethod
    def present(group: GroupRecord) -> list[set[int]]:
        """Return the configurations of a group's current generation, without those from before a forced recovery."""
        replica_ids = {replica.id for replica in group.replicas}
        return [set(members) for members in group.configurations if set(members) <= replica_ids]

    def majority_up(self, group: GroupRecord) -> bool:
        up = {replica.id for replica in group.replicas if replica.node not in self.down}
        return all(2 * len(up & members) > len(members) for members in self.present(group))

    def check_invariants(self) -> None:
        state = self.state
        groups = {group.id: group for group in state.groups}
        on_the_way = [slot for move in state.moves for slot, _ in move.slots]
        assert len(on_the_way) == len(set(on_the_way))
        for move in state.moves:
            assert groups[move.source].settled
            assert groups[move.target].settled
            for slot, epoch in move.slots:
                assert state.table.owner(slot) == (move.source, epoch - 1)
        for slot, owner in enumerate(state.table.owners):
            assert owner in groups
            epoch = state.table.owner(slot)[1]
            assert epoch >= self.epochs[slot]
            assert epoch > self.epochs[slot] or owner == self.owners[slot]
            self.owners[slot], self.epochs[slot] = owner, epoch
        used = set(self.owners)
        for group in groups.values():
            nodes = [replica.node for replica in group.replicas]
            assert len(nodes) == len(set(nodes))
            assert all(state.node(node) is not None for node in nodes)
            assert group.target
            kept = set.intersection(*self.present(group))
            assert kept, f"group {group.id} keeps nobody from {group.configurations}"
            if group.id in used:
                assert self.up_holders(group), f"nobody who is up has group {group.id}"
        if state.applied % JSON_EVERY == 0:
            self.check_plan_is_deterministic()

    def check_plan_is_deterministic(self) -> None:
        """Check that the plan is the same after loading a snapshot and reordering its records."""
        steps = plan.next_steps(self.view())
        assert plan.next_steps(self.view()) == steps
        other = MetaState.load(self.state.dump())
        assert other.dump() == self.state.dump()
        for table in (other.cluster.nodes, other.cluster.groups, other.cluster.moves):
            items: list[Any] = list(table.items())
            self.random.shuffle(items)
            table.clear()
            table.update(items)  # type: ignore[arg-type]
        assert cluster_view(other) == self.view()
        assert plan.next_steps(cluster_view(other)) == steps

    # --- the operator -------------------------------------------------------------------------------------------------

    def recount_moves(self) -> None:
        """Recompute the number of slot moves that are needed after a membership decision."""
        owners = list(self.owners)
        staying = [node.id for node in self.state.nodes if node.stays]
        for move in self.state.moves:
            for slot, _ in move.slots if move.target in staying else ():
                owners[slot] = move.target
        counts = {group: owners.count(group) for group in {*owners, *staying}}
        self.bound, self.moved, self.before = fewest_moves(counts, staying), 0, {move.id for move in self.state.moves}

    def labels(self) -> Domain | None:
        return None

    def join(self, replaces: int = 0) -> None:
        position = self.addresses + 1
        if replaces:
            node = self.state.node(replaces)
            assert node is not None
            position = next(number for number in range(1, self.addresses + 1) if address(number) == node.address)
        settings = {**AGREED, "default_replica_num": self.state.replication}
        incarnation = 1_000 + self.state.applied
        fields = (address(position), incarnation, 1, self.state.level, settings, replaces, False, self.labels())
        if self.try_command(commands.JoinNode, *fields):
            self.addresses = max(self.addresses, position)
            self.recount_moves()
            if self.random.random() < 0.3:
                assert self.do(commands.JoinNode, *fields)["node"] == self.state.nodes[-1].id

    def may_lose(self, node: int) -> bool:
        """Return whether a node can be declared dead without losing data or blocking a group."""
        dead = {member.id for member in self.state.nodes if member.dead} | {node}
        for group in (*self.state.groups, self.state.meta_group):
            assert group is not None
            alive = {replica.id for replica in group.replicas if replica.node not in dead}
            for members in group.configurations:
                if len(set(members) - alive) > len(members) // 2:
                    return False
        return self.may_go_down(node)

    def may_go_down(self, node: int) -> bool:
        """Return whether the meta group keeps its majority, and every group a live copy, if this node goes down too."""
        meta = self.state.meta_group
        assert meta is not None
        down = self.down | {node}
        voters = [replica.node for replica in meta.replicas if replica.role is ReplicaRole.VOTER]
        used = set(self.owners)
        kept = [
            {r.id for r in group.replicas if r.node not in down} & self.holders[group.id]
            for group in self.state.groups
            if group.id in used
        ]
        return 2 * sum(member not in down for member in voters) > len(voters) and all(kept)

    def leave(self, node: int, dead: bool) -> None:
        if dead:
            self.down.add(node)
        if self.try_command(commands.LeaveNode, node, dead):
            self.recount_moves()
        elif dead:
            self.down.discard(node)
            self.update_holders()

    def kill(self) -> None:
        """Take a random node down, unless that would lose a group's last live copy or the meta group's majority."""
        node = self.random.choice(self.state.nodes).id
        if self.may_go_down(node):
            self.down.add(node)

    def operator(self) -> None:
        random, state = self.random, self.state
        node = random.choice(state.nodes)
        match random.choices(range(8), (4, 4, 2, 2, 1, 1, 1, 1))[0]:
            case 0:
                self.join()
            case 1:
                self.leave(node.id, dead=False)
            case 2 if node.stays and self.may_lose(node.id):
                self.leave(node.id, dead=True)
            case 3 if node.stays and self.may_lose(node.id):
                self.down.add(node.id)
                self.join(node.id)
                if state.node(node.id) in state.nodes and not state.node(node.id).dead:  # type: ignore[union-attr]
                    self.down.discard(node.id)
            case 4:
                self.try_command(commands.SetReplication, random.randint(1, 4))
            case 5:
                weights = [random.choice((0, 0, 1, 10, 1_000)) for _ in range(self.slots)]
                wanted = plan.rebalance(self.view(), weights if random.random() < 0.7 else None)
                if state.change is None:
                    self.try_command(commands.Rebalance, [(step.source, step.target, step.slots) for step in wanted])
            case 6:
                self.try_command(random.choice((commands.PauseChange, commands.ResumeChange)))
            case 7:
                self.kill()
            case _:
                pass
        if state.change is not None:
            self.refuses_another()

    def refuses_another(self) -> None:
        before = self.state.cluster.dump()
        settings = {**AGREED, "default_replica_num": self.state.replication}
        if self.state.level < LEVEL:  # from this level on, joins may share a change
            self.meta.refuses("has not finished", commands.JoinNode, address(99), 99, 1, 1, settings, 0)
        self.meta.refuses("has not finished", commands.SetReplication, 5)
        self.meta.refuses("has not finished", commands.Rebalance, [])
        assert self.state.cluster.dump() == before

    # --- the conductor ------------------------------------------------------------------------------------------------

    def begin(self, step: plan.Step) -> bool:
        """Propose a step, sometimes partially or twice. Return False if it must wait for a node."""
        command = self.command(step)
        if command is None:
            return False
        if self.random.random() < 0.2:
            self.delayed.append(command)
        assert self.try_command(*command), step
        if isinstance(step, plan.ForceGroup):  # the group's moves were cancelled
            self.recount_moves()
        if self.random.random() < 0.1:
            self.try_command(*command)
        return True

    def command(self, step: plan.Step) -> tuple[Any, ...] | None:
        view = self.view()
        match step:
            case plan.AddMetaMember(node, voter):
                voters, learners = set(view.meta_voters) - {node}, set(view.meta_learners) - {node}
                (voters if voter else learners).add(node)
                return (commands.RecordConfiguration, META_GROUP, 1, sorted(voters), sorted(learners))
            case plan.RemoveMetaMember(node):
                voters, learners = set(view.meta_voters) - {node}, set(view.meta_learners) - {node}
                return (commands.RecordConfiguration, META_GROUP, 1, sorted(voters), sorted(learners))
            case plan.CreateGroup(header, members):
                return (commands.CreateGroup, header, members or None)
            case plan.ForceGroup(group, generation, dead):
                return (commands.ForceGroup, group, generation, dead, False)
            case plan.ShiftGroup(group, add, remove):
                return (commands.ShiftGroup, group, add, remove)
            case plan.MoveSlots(source, target, slots):
                subset = self.random.sample(slots, self.random.randint(1, len(slots)))
                return (commands.BeginMove, source, target, subset if self.random.random() < 0.5 else slots)
            case plan.EndMove(move):
                return (commands.EndMove, move, "giver")
            case plan.DissolveGroup(group, has_quorum):
                record = self.state.group(group)
                assert record is not None
                return (commands.RemoveGroup, group) if not has_quorum or self.majority_up(record) else None
            case plan.RemoveNode(node):
                return (commands.RemoveNode, node)
            case plan.Finish(change):
                return (commands.FinishChange, change)

    def complete(self) -> bool:
        """Complete a random replica change or slot move, if one can finish. Return whether one did."""
        ready: list[tuple[Any, ...]] = []
        for group in self.state.groups:
            target_up = all(
                member.node not in self.down for member in group.target if member.role is ReplicaRole.JOINING
            )
            if not group.settled and target_up and self.majority_up(group):
                ids = [replica.id for replica in group.target]
                ready.append((commands.RecordConfiguration, group.id, group.generation, ids, []))
        for move in self.state.moves:
            pair = [group for group in self.state.groups if group.id in (move.source, move.target)]
            fits = all(self.majority_up(group) for group in pair)
            to = "receiver" if fits and self.random.random() < 0.8 else "giver"
            if fits or self.random.random() < 0.5:
                ready.append((commands.EndMove, move.id, to))
        if not ready:
            return False
        command = self.random.choice(ready)
        again = False
        if command[0] is commands.EndMove:
            move = self.state.move(command[1])
            assert move is not None
            if command[2] == "receiver" and move.id not in self.before:
                self.moved += len(move.slots)
            # Recount if a move from before the last decision ends differently than assumed.
            node = self.state.node(move.target)
            expected = "receiver" if node is not None and node.stays else "giver"
            again = self.bound is not None and move.id in self.before and command[2] != expected
        else:
            shifting = self.state.group(command[1])
            assert shifting is not None  # the target members committed the change, so they have all the data
            self.holders[shifting.id] |= {member.id for member in shifting.target if member.node not in self.down}
        self.do(*command)
        if again:
            self.recount_moves()
        return True

    def turn(self) -> None:
        """Begin a planned step or complete a running one."""
        steps = plan.next_steps(self.view())
        begun = bool(steps) and self.random.random() < 0.6 and self.begin(self.random.choice(steps))
        if not begun and not self.complete() and (not steps or self.random.random() < 0.1):
            self.unblock()
        if self.state.change is None:
            self.check_finished()

    def unblock(self) -> None:
        """Act as the operator for a blocked change: resume it, or restart or remove a node that is down."""
        change = self.state.change
        assert change is not None
        if change.paused:
            self.do(commands.ResumeChange)
            return
        back = [node for node in self.down if (member := self.state.node(node)) is not None and not member.dead]
        waits = plan.waiting_for(self.view()) or plan.next_steps(self.view())
        assert back or waits, f"nothing to do and nobody down: {self.view()}"
        if not back:
            return  # a move happened not to finish in this turn
        node = self.random.choice(sorted(back))
        self.down.discard(node)
        if self.may_lose(node) and self.random.random() < 0.6:
            self.leave(node, dead=True)
        self.update_holders()

    def settle(self) -> None:
        """Run the current membership change to its end, and fail if it never ends."""
        for turn in range(STEPS_MAX):
            if self.state.change is None:
                return
            # moves to a group without majority end, and begin again
            if turn % INTERVENTION_TURNS == INTERVENTION_TURNS - 1:
                self.unblock()
            self.turn()
        raise AssertionError(f"the change does not end: {plan.waiting_for(self.view())} {plan.next_steps(self.view())}")

    # --- running a history --------------------------------------------------------------------------------------------

    def run(self) -> None:
        for _ in range(self.random.randint(2, 6)):
            self.operator()
            for _ in range(self.random.randint(0, 40)):
                if self.state.change is not None:
                    self.turn()
                if self.random.random() < 0.03:
                    self.operator()
                if self.delayed and self.random.random() < 0.05:
                    self.apply_delayed()
            if self.random.random() < 0.5:
                self.settle()
        self.settle()

    def apply_delayed(self) -> None:
        """Apply a delayed command of an outdated plan. It must be safe, but may cause extra moves."""
        if self.try_command(*self.delayed.pop(self.random.randrange(len(self.delayed)))) and self.state.moves:
            self.bound = None

    def check_finished(self) -> None:
        """Check the groups, replicas and slot counts after a membership change has finished."""
        state = self.state
        assert plan.next_steps(self.view()) == []
        self.changes += 1
        staying = [node.id for node in state.nodes]
        assert [group.id for group in state.groups] == staying
        assert all(group.settled for group in state.groups)
        assert state.meta_group is not None
        assert set(state.meta_group.nodes) == set(staying)
        self.check_members(staying)
        assert state.moves == []
        if self.bound is not None:
            counts = [self.owners.count(node) for node in staying]
            assert max(counts) - min(counts) <= 1
            assert self.moved == self.bound, f"{self.moved} slots moved, {self.bound} were needed"
        self.bound = None

    def check_members(self, staying: list[int]) -> None:
        state = self.state
        for group in state.groups:
            position = staying.index(group.id)
            members = {
                staying[(position + step) % len(staying)] for step in range(min(state.replication, len(staying)))
            }
            assert set(group.nodes) == members
        assert len(state.meta_group.voters) == min(7, len(staying))


class SpreadHistory(History):
    """A history whose nodes share hosts, at a cluster level that supports failure domains."""

    def __init__(self, seed: int, slots: int) -> None:
        super().__init__(seed, slots)
        for node in self.state.nodes:
            self.do(commands.RegisterNode, node.id, node.incarnation, 1, node.address, LEVEL, self.labels())

    def labels(self) -> Domain:
        return Domain(f"host{self.random.randrange(4)}")

    def check_members(self, staying: list[int]) -> None:
        state = self.state
        hosts = {node.id: node.domain.host for node in state.nodes}
        size, host_count = min(state.replication, len(staying)), len(set(hosts.values()))
        for group in state.groups:
            assert (len(group.nodes), len({hosts[node] for node in group.nodes})) == (size, min(size, host_count))
        voters = [hosts[replica.node] for replica in state.meta_group.voters]
        assert host_count < 3 or 2 * max(map(voters.count, voters)) < len(voters)
        assert plan.placement_repairs(self.view()) == []
