"""Configurations of a group, and the changes from one to the next (joint consensus).

A change returns a new configuration and new progress, or raises; it never modifies the old ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from iotdb_cluster.raft.message import ConfChange, ConfChangeSingle, ConfChangeType, ConfState
from iotdb_cluster.raft.progress import Progress

NewProgress = Callable[[bool], Progress]  # whether it is a learner -> progress of a new member


class ChangeRefused(Exception):
    """A membership change is not valid for the current configuration."""


def _sorted(ids: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted(ids))


@dataclass(frozen=True, slots=True)
class Configuration:
    """The voters and learners of a Raft group, as sorted ids.

    `outgoing` is empty unless the configuration is joint. `learners_next` become learners when the joint phase ends.
    """

    incoming: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False

    @property
    def joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def voters(self) -> tuple[int, ...]:
        """The sorted ids of all voters, incoming and outgoing."""
        return _sorted({*self.incoming, *self.outgoing}) if self.outgoing else self.incoming

    def conf_state(self) -> ConfState:
        return ConfState(self.incoming, self.learners, self.outgoing, self.learners_next, self.auto_leave)


@dataclass(frozen=True, slots=True)
class RaftMembers:
    """A configuration and the progress of each of its members, in the order of their ids."""

    configuration: Configuration
    progress: dict[int, Progress]


class _Draft:
    """A configuration while it is being changed."""

    def __init__(self, members: RaftMembers, new_progress: NewProgress) -> None:
        configuration = members.configuration
        self.incoming = set(configuration.incoming)
        self.outgoing = set(configuration.outgoing)
        self.learners = set(configuration.learners)
        self.learners_next = set(configuration.learners_next)
        self.auto_leave = configuration.auto_leave
        self.progress = {member: progress.copy() for member, progress in members.progress.items()}
        self.new_progress = new_progress

    def apply(self, changes: Iterable[ConfChangeSingle]) -> None:
        for kind, node in changes:
            if node == 0:  # a cancelled change, by the convention of etcd
                continue
            if kind is ConfChangeType.ADD_NODE:
                self._make_voter(node)
            elif kind is ConfChangeType.ADD_LEARNER:
                self._make_learner(node)
            elif kind is ConfChangeType.REMOVE_NODE:
                self._remove(node)
        if not self.incoming:
            raise ChangeRefused("the change removes all voters")

    def _make_voter(self, node: int) -> None:
        progress = self.progress.get(node)
        if progress is None:
            self.progress[node] = self.new_progress(False)
        else:
            progress.learner = False
        self.learners.discard(node)
        self.learners_next.discard(node)
        self.incoming.add(node)

    def _make_learner(self, node: int) -> None:
        progress = self.progress.get(node)
        if progress is None:
            self.progress[node] = self.new_progress(True)
            self.learners.add(node)
            return
        if progress.learner:
            return
        self._remove(node)
        self.progress[node] = progress
        if node in self.outgoing:  # still votes in the old half: becomes a learner when that ends
            self.learners_next.add(node)
        else:
            progress.learner = True
            self.learners.add(node)

    def _remove(self, node: int) -> None:
        self.incoming.discard(node)
        self.learners.discard(node)
        self.learners_next.discard(node)
        if node not in self.outgoing:
            self.progress.pop(node, None)

    def leave(self) -> None:
        for node in sorted(self.learners_next):
            self.learners.add(node)
            self.progress[node].learner = True
        self.learners_next.clear()
        for node in sorted(self.outgoing - self.incoming - self.learners):
            self.progress.pop(node, None)
        self.outgoing.clear()
        self.auto_leave = False

    def finish(self) -> RaftMembers:
        configuration = Configuration(
            _sorted(self.incoming),
            _sorted(self.outgoing),
            _sorted(self.learners),
            _sorted(self.learners_next),
            self.auto_leave,
        )
        members = RaftMembers(configuration, {node: self.progress[node] for node in sorted(self.progress)})
        _verify(members)
        return members


def _verify(members: RaftMembers) -> None:
    """Check that the sets of voters and learners are consistent. Raises ChangeRefused."""
    configuration = members.configuration
    progress = members.progress
    for node in (*configuration.voters, *configuration.learners, *configuration.learners_next):
        if node not in progress:
            raise ChangeRefused(f"there is no progress of member {node}")
    for node in configuration.learners_next:
        if node not in configuration.outgoing:
            raise ChangeRefused(f"{node} is a pending learner but not an outgoing voter")
        if progress[node].learner:
            raise ChangeRefused(f"{node} is both a learner and a pending learner")
    for node in configuration.learners:
        if node in configuration.outgoing or node in configuration.incoming:
            raise ChangeRefused(f"{node} is both learner and voter")
        if not progress[node].learner:
            raise ChangeRefused(f"{node} is a learner, but its progress is not marked as a learner's")
    if not configuration.joint and (configuration.learners_next or configuration.auto_leave):
        raise ChangeRefused("pending learners and automatic leaving require a joint configuration")


def simple_change(members: RaftMembers, changes: Iterable[ConfChangeSingle], new_progress: NewProgress) -> RaftMembers:
    """Add or remove at most one voter, so that any two majorities before and after overlap."""
    if members.configuration.joint:
        raise ChangeRefused("a simple change does not apply in a joint configuration")
    draft = _Draft(members, new_progress)
    draft.apply(changes)
    if len(draft.incoming.symmetric_difference(members.configuration.incoming)) > 1:
        raise ChangeRefused("more than one voter changes without a joint configuration")
    return draft.finish()


def enter_joint(
    members: RaftMembers, changes: Iterable[ConfChangeSingle], new_progress: NewProgress, *, auto_leave: bool
) -> RaftMembers:
    """Enter a joint configuration, in which both the old and the new majority must agree."""
    if members.configuration.joint:
        raise ChangeRefused("the configuration is joint already")
    if not members.configuration.incoming:
        raise ChangeRefused("a configuration without voters cannot become joint")
    draft = _Draft(members, new_progress)
    draft.outgoing = set(draft.incoming)
    draft.apply(changes)
    draft.auto_leave = auto_leave
    return draft.finish()


def leave_joint(members: RaftMembers, new_progress: NewProgress) -> RaftMembers:
    """Leave a joint configuration: drop the old half, with the members that are only in it."""
    if not members.configuration.joint:
        raise ChangeRefused("a configuration that is not joint cannot be left")
    draft = _Draft(members, new_progress)
    draft.leave()
    return draft.finish()


def apply_change(members: RaftMembers, change: ConfChange, new_progress: NewProgress) -> RaftMembers:
    """Return the membership that results from a configuration change. Raises ChangeRefused."""
    if change.leaves_joint:
        return leave_joint(members, new_progress)
    if change.enters_joint:
        return enter_joint(members, change.changes, new_progress, auto_leave=change.auto_leave)
    return simple_change(members, change.changes, new_progress)


def restore(state: ConfState, new_progress: NewProgress) -> RaftMembers:
    """Rebuild the membership of a stored configuration by replaying changes that lead to it."""
    members = RaftMembers(Configuration(), {})

    def adds(kind: ConfChangeType, nodes: Iterable[int]) -> list[ConfChangeSingle]:
        return [ConfChangeSingle(kind, node) for node in nodes]

    target = [
        *adds(ConfChangeType.REMOVE_NODE, state.voters_outgoing),
        *adds(ConfChangeType.ADD_NODE, state.voters),
        *adds(ConfChangeType.ADD_LEARNER, state.learners),
        *adds(ConfChangeType.ADD_LEARNER, state.learners_next),
    ]
    if not state.voters_outgoing:
        for change in target:
            members = simple_change(members, [change], new_progress)
        return members
    for change in adds(ConfChangeType.ADD_NODE, state.voters_outgoing):
        members = simple_change(members, [change], new_progress)
    return enter_joint(members, target, new_progress, auto_leave=state.auto_leave)
