"""The continuous queries of the cluster. Times and durations are in the unit of the timestamps."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import astuple, dataclass, replace
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.records import NO_OWNER


@dataclass(frozen=True, slots=True)
class ContinuousQuery:
    """The definition and progress of a continuous query.

    The next window is due at `done` + `every`, and runs `select` over [due - start_offset, due - end_offset) as `user`.
    `id` is the log index of its creation or rewind, and `statement` its original text. If `skips` is set, only the
    last of several overdue windows runs.
    """

    id: int
    name: str
    statement: str
    select: str
    user: str
    zone: str
    every: int
    boundary: int
    start_offset: int
    end_offset: int
    skips: bool
    done: int

    def due(self, now: int) -> int | None:
        """Return the scheduled time of the next window to run, or None if no window is due yet."""
        overdue = (now - self.done) // self.every
        if overdue <= 0:
            return None
        return self.done + self.every * (overdue if self.skips else 1)

    def window(self, due: int) -> tuple[int, int]:
        """Return the time range [start, end) that the window scheduled at `due` reads."""
        return due - self.start_offset, due - self.end_offset


class ContinuousQueries:
    """The cluster's continuous queries, by name. An operation that raises has changed nothing."""

    def __init__(self) -> None:
        self._by_name: dict[str, ContinuousQuery] = {}

    def __len__(self) -> int:
        return len(self._by_name)

    def all(self) -> list[ContinuousQuery]:
        return [query for _, query in sorted(self._by_name.items())]

    def get(self, name: str) -> ContinuousQuery | None:
        return self._by_name.get(name)

    def create(self, index: int, command: commands.CreateContinuousQuery) -> None:
        name = command.name
        if name in self._by_name:
            raise CallerError(Status.CONTINUOUS_QUERY_ERROR, f"CQ {name} has already been created.")
        # Unlike `structs.asdict`, `getattr` raises the error of a malformed field.
        query = ContinuousQuery(index, **{field: getattr(command, field) for field in command.__struct_fields__})
        if query.every <= 0:
            raise CallerError(Status.ILLEGAL_PARAMETER, f"a continuous query that runs every {query.every}")
        self._by_name[name] = query

    def drop(self, name: str) -> None:
        if self._by_name.pop(name, None) is None:
            raise CallerError(Status.CONTINUOUS_QUERY_ERROR, f"CQ {name} doesn't exist.")

    def disown(self, user: str) -> None:
        """Detach the queries of a dropped user from that name. They stay listed, but never run again."""
        for query in self.all():
            if query.user == user:
                self._by_name[query.name] = replace(query, user=NO_OWNER)

    def adopt(self, query_ids: Collection[int], user: str) -> None:
        """Reverse `disown`."""
        for query in self.all():
            if query.id in query_ids and query.user == NO_OWNER:
                self._by_name[query.name] = replace(query, user=user)

    def end_window(self, command: commands.EndWindow) -> None:
        """Record a finished window, unless a later one is recorded or the query has been dropped or recreated."""
        query = self._by_name.get(command.name)
        done = command.done
        if query is not None and query.id == command.query_id and query.done < done:
            self._by_name[query.name] = replace(query, done=done)

    def rewind(self, index: int, after: int, to: int) -> None:
        """Make the queries that are done beyond the time `after` repeat their windows from the time `to` on.

        They get a new id, so that a window that is still running is not recorded.
        """
        for query in self.all():
            done = max(to - (to - query.boundary) % query.every, query.boundary - query.every)
            if query.done > max(after, done):
                self._by_name[query.name] = replace(query, id=index, done=done)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> list[list[Any]]:
        return [list(astuple(query)) for query in self.all()]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> ContinuousQueries:
        return cls.of(ContinuousQuery(*values) for values in dumped)

    @classmethod
    def of(cls, members: Iterable[ContinuousQuery]) -> ContinuousQueries:
        queries = cls()
        queries._by_name = {query.name: query for query in members}
        return queries
