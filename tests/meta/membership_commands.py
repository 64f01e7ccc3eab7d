"""Draws membership commands, most of which fit the state, and some of which are slightly wrong."""

from iotdb_cluster.meta import GroupRecord, MetaState, commands
from iotdb_cluster.partition.domains import Domain
from tests.meta.generated_logs import Choices, Draws
from tests.support.meta_model import AGREED, address

SLOTS = 12


class MembershipCommands(Draws):
    """The commands of nodes, operators and the driver of membership changes."""

    def __init__(self, seed: str, state: MetaState, level: int) -> None:
        super().__init__(seed)
        self.state = state
        self.level = level

    def node(self) -> int:
        return self.known(self.state.cluster.nodes, self.one(0, 9))

    def group(self) -> GroupRecord:
        return self.choice([self.state.meta_group, *self.state.groups])

    def labels(self) -> Domain | None:
        return self.one(None, Domain("a", ""), Domain("", "z"))

    def register(self) -> commands.Command:
        node = self.choice(self.state.nodes)
        identity = self.near(node.id), self.near(node.incarnation or 70 + node.id), self.near(node.start + self.flag())
        level = self.mostly(max(self.level, self.state.level), self.level - 1)
        options = self.labels(), self.flag(0.2), self.mostly(0, 1, self.level - 1, self.level)
        return commands.RegisterNode(*identity, self.mostly(node.address, address(1), address(8)), level, *options)

    def join(self) -> commands.Command:
        number = self.randint(1, 6)
        settings = AGREED | {"default_replica_num": self.near(self.state.replication)}
        identity = address(number), self.one(70 + number, 70 + number, 80 + number, 71, 0), 1
        level = self.mostly(self.level, self.level - 1)
        return commands.JoinNode(*identity, level, settings, self.one(0, self.node()), self.flag(), self.labels())

    def slot_move(self) -> tuple[int, int, list[int]]:
        source = self.node()
        slots = self.some(self.state.table.slots_of(source))
        return source, self.node(), [*slots, *self.mostly((), (-1,), (0,), (SLOTS,))]

    def shift(self) -> commands.Command:
        group = self.group()
        removed = self.some((replica.id for replica in group.replicas), 0.4)
        return commands.ShiftGroup(self.mostly(group.id, 9), self.some([self.node(), self.node()]), removed)

    def configuration(self, group: GroupRecord) -> commands.Command:
        ids = [replica.id for replica in group.target] if group.id else list(self.state.cluster.ring.nodes)
        roles = self.one(*[(ids, [])] * 7, (ids[:2], ids[2:]), (ids[:-1], []), ([], ids), (ids, [9]))
        return commands.RecordConfiguration(group.id, self.near(group.generation), *roles)

    def force(self) -> commands.Command:
        group = self.group()
        dead = self.some(replica.id for replica in group.replicas) + self.mostly((), (9,))
        return commands.ForceGroup(group.id, self.near(group.generation + 1), dead, self.flag())

    def finish(self) -> commands.Command:
        return commands.FinishChange(self.near(self.state.change.id if self.state.change else 0))

    def next_step(self) -> commands.Command:
        """Return a command that brings the running change closer to its end."""
        state, staying = self.state, self.state.cluster.ring.nodes
        if state.change is None:
            return commands.LeaveNode(self.node(), self.flag(0.3)) if self.flag(0.4) else self.join()
        if state.change.paused:
            return commands.ResumeChange()
        steps = [commands.EndMove(move.id, "receiver") for move in state.moves]
        steps += [commands.CreateGroup(node) for node in staying if state.group(node) is None]
        for group in (state.meta_group, *state.groups):
            leaving = [replica.id for replica in group.replicas if replica.node not in staying]
            if not group.settled or (leaving and not group.id):
                steps.append(self.configuration(group))
            elif group.id and group.id not in staying:
                slots = state.table.slots_of(group.id)
                move = commands.BeginMove(group.id, self.known(staying, 9), slots)
                steps.append(move if slots else commands.RemoveGroup(group.id))
            elif leaving:
                steps.append(commands.ShiftGroup(group.id, [self.known(staying, 9)], leaving))
        steps = steps or [commands.RemoveNode(node.id) for node in state.nodes if not node.stays]
        return self.choice(steps) if steps else self.finish()

    def registrations(self) -> Choices:
        return [(15, self.register)]

    def departures(self) -> Choices:
        return [(2, self.force), (2, self.register), (2, lambda: commands.LeaveNode(self.node(), True, self.flag()))]

    def membership(self) -> Choices:
        state = self.state
        return [
            (18, self.next_step),
            (5, self.register),
            (2, self.join),
            (3, self.shift),
            (1.5, self.force),
            (2, self.finish),
            (2, lambda: self.configuration(self.group())),
            (1, lambda: commands.LeaveNode(self.node(), self.flag(), self.flag())),
            (1, lambda: commands.LeaveNodes([self.node(), self.node()], self.some(range(9), 0.7), self.flag())),
            (3, lambda: self.one(commands.RemoveNode, commands.RemoveGroup)(self.node())),
            (2, lambda: commands.CreateGroup(self.near(state.nodes[-1].id), self.some(state.cluster.nodes, 0.7))),
            (2, lambda: commands.SetReplication(self.one(0, 1, 2, 3, state.replication, state.replication))),
            (2, lambda: commands.Rebalance(self.some([self.slot_move(), self.slot_move()]), self.flag(0.3))),
            (1, lambda: self.one(commands.PauseChange, commands.ResumeChange)()),
            (4, lambda: commands.BeginMove(*self.slot_move())),
            (1, lambda: commands.EndMove(self.known(state.cluster.moves, 1), self.mostly("giver", "nobody"))),
            (1, lambda: commands.FinishRollback(self.known((loss.meta_index for loss in state.losses), 1))),
        ]
