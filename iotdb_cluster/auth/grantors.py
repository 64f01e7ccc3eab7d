"""Records who has passed on which grants; see docs/design/accounts.md."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.auth.grouped_privileges import GroupedPrivilege
from iotdb_cluster.auth.tag_grants import TagGrant

NO_GRANTOR = ""  # of the administrator's grants, and of those from before cluster level 12
GRANTORS_MAX = 20  # of one grant


class PathGrant(NamedTuple):
    """A grouped privilege on a path pattern."""

    scope: str
    privilege: GroupedPrivilege


type Grant = PathGrant | TagGrant
"""A privilege that can have a grant option. A table privilege for all devices has an empty condition."""
type Holder = tuple[bool, str]
"""Whether the holder of a grant is a role, and its name."""
type Sources = Mapping[str, bool]
"""The grantors of one grant, and whether each has given the grant option."""


class PassedGrant(NamedTuple):
    """A grant as one grantor has given it."""

    holder: Holder
    grant: Grant
    grantor: str
    option: bool


def grant_order(grant: Grant) -> tuple[bool, Grant]:
    return isinstance(grant, TagGrant), grant


def with_source(sources: Sources, grantor: str, option: bool) -> Sources:
    return {**sources, grantor: option or sources.get(grantor, False)}


def dump_grant(grant: Grant) -> Any:
    return msgspec.json.decode(msgspec.json.encode(grant))


def load_grant(dumped: Any) -> Grant:
    """Restore the result of `dump_grant`. Raises ValueError if it is malformed."""
    return msgspec.convert(dumped, PathGrant) if isinstance(dumped[0], str) else msgspec.convert(dumped, TagGrant)


class Grantors:
    """The sources of the grants that a user has passed on. All other grants have only the source NO_GRANTOR.

    Permission checks do not read this: the holder also has each of these grants in its ordinary form.
    """

    def __init__(self) -> None:
        self._by_holder: dict[Holder, dict[Grant, Sources]] = {}
        self._by_grantor: dict[str, set[tuple[Holder, Grant]]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_holder)

    @property
    def names(self) -> Collection[str]:
        """The users who have passed on a grant."""
        return self._by_grantor.keys()

    @property
    def holders(self) -> Collection[Holder]:
        return self._by_holder.keys()

    def of(self, holder: Holder) -> Mapping[Grant, Sources]:
        return self._by_holder.get(holder, {})

    def held_by(self, holder: Holder) -> Iterator[PassedGrant]:
        """Yield what users have passed on to a holder, in a fixed order."""
        for grant in sorted(self.of(holder), key=grant_order):
            for grantor, option in sorted(self._by_holder[holder][grant].items()):
                if grantor != NO_GRANTOR:
                    yield PassedGrant(holder, grant, grantor, option)

    def passed_by(self, grantor: str) -> Iterator[PassedGrant]:
        """Yield what a user has passed on, in no fixed order."""
        for holder, grant in self._by_grantor.get(grantor, ()):
            yield PassedGrant(holder, grant, grantor, self._by_holder[holder][grant][grantor])

    def record(self, holder: Holder, grant: Grant, sources: Sources) -> None:
        """Replace the sources of a grant."""
        held = self._by_holder.setdefault(holder, {})
        for grantor in held.pop(grant, {}).keys() - {NO_GRANTOR}:
            self._by_grantor[grantor].remove((holder, grant))
            if not self._by_grantor[grantor]:
                del self._by_grantor[grantor]
        for grantor in sources.keys() - {NO_GRANTOR}:
            held[grant] = sources
            self._by_grantor.setdefault(grantor, set()).add((holder, grant))
        if not held:
            del self._by_holder[holder]

    def forget(self, holder: Holder) -> None:
        for grant in list(self.of(holder)):
            self.record(holder, grant, {})

    def dump(self) -> list[Any]:
        return [
            [
                *holder,
                [[dump_grant(grant), dict(sorted(held[grant].items()))] for grant in sorted(held, key=grant_order)],
            ]
            for holder, held in sorted(self._by_holder.items())
        ]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> Grantors:
        grantors = cls()
        for is_role, name, held in dumped:
            for grant, sources in held:
                grantors.record((is_role, name), load_grant(grant), dict(sources))
        return grantors
