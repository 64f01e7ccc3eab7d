"""The TTLs of all devices of one database, as a value that can be compared and combined."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta.ttls import SUBTREE_SUFFIX, TtlRules


def _longest(ttls: Iterable[int | None]) -> int | None:
    return max(ttls, key=_length)


def _shortest(ttls: Iterable[int | None]) -> int | None:
    return min(ttls, key=_length)


def _length(ttl_ms: int | None) -> float:
    return float("inf") if ttl_ms is None else ttl_ms


@dataclass(frozen=True, slots=True)
class TtlPolicy:
    """The TTLs in ms within a database: `ttl_ms`, unless one of its own `rules` applies. None means no expiry."""

    database: str
    ttl_ms: int | None = None
    rules: dict[str, int | None] = field(default_factory=dict)

    @classmethod
    def of(cls, database: str, database_ttl: int | None, rules: TtlRules) -> TtlPolicy:
        """Return the policy of a database, given its TTL and the rules of the whole cluster."""
        if not rules or is_table_path(database):
            return cls(database, database_ttl)
        ttl_ms = rules.below(database, database, database_ttl)
        own = rules.inside(database)
        own.pop(database + SUBTREE_SUFFIX, None)
        if (device_ttl := rules.of(database, database, database_ttl)) != ttl_ms:
            own[database] = device_ttl
        return cls(database, ttl_ms, own)

    @property
    def longest(self) -> int | None:
        return _longest([self.ttl_ms, *self.rules.values()])

    @property
    def shortest(self) -> int | None:
        return _shortest([self.ttl_ms, *self.rules.values()])

    def longer(self, other: TtlPolicy) -> TtlPolicy:
        """Return the policy in which each device has the longer of its two TTLs."""
        return self._combine(other, _longest)

    def shorter(self, other: TtlPolicy) -> TtlPolicy:
        """Return the policy in which each device has the shorter of its two TTLs."""
        return self._combine(other, _shortest)

    def outlasts(self, other: TtlPolicy) -> bool:
        """Return whether any device has a longer TTL than in `other`."""
        return self != other and (
            _length(self.ttl_ms) > _length(other.ttl_ms)
            or any(_length(own) > _length(theirs) for own, theirs in self._pairs(other).values())
        )

    def shortest_pending(self, before: TtlPolicy, held: TtlPolicy) -> int | None:
        """Return the shortest of the TTLs that differ from those in `before` and are shorter than those in `held`."""
        paths = self.rules | before.rules | held.rules
        own, old, kept = (policy._extended_to(paths) | {"": policy.ttl_ms} for policy in (self, before, held))
        pending = [ttl for path, ttl in own.items() if ttl != old[path] and _length(ttl) < _length(kept[path])]
        return _shortest([None, *pending])

    def at(self, now_ms: int) -> TtlPolicy:
        """Return the policy that expires, at the Unix time 0, the points that this one expires at `now_ms`."""
        rules = {path: None if ttl is None else ttl - now_ms for path, ttl in self.rules.items()}
        return TtlPolicy(self.database, None if self.ttl_ms is None else self.ttl_ms - now_ms, rules)

    def moved_to(self, database: str) -> TtlPolicy:
        """Return the same TTLs for a copy of the database at another path."""
        rules = {database + path.removeprefix(self.database): ttl for path, ttl in self.rules.items()}
        return TtlPolicy(database, self.ttl_ms, rules)

    def _combine(self, other: TtlPolicy, choose: Callable[[Iterable[int | None]], int | None]) -> TtlPolicy:
        rules = {path: choose(pair) for path, pair in self._pairs(other).items()}
        return TtlPolicy(self.database, choose([self.ttl_ms, other.ttl_ms]), rules)

    def _pairs(self, other: TtlPolicy) -> dict[str, tuple[int | None, int | None]]:
        """Return both TTLs for each path that has a rule in either policy."""
        own, theirs = self._extended_to(other.rules), other._extended_to(self.rules)
        return {path: (ttl, theirs[path]) for path, ttl in own.items()}

    def _extended_to(self, paths: Iterable[str]) -> dict[str, int | None]:
        """Return equivalent rules that also name these paths."""
        rules, extended = TtlRules.load(self.rules.items()), dict(self.rules)
        for path in paths:
            if path not in extended:
                lookup = rules.below if path.endswith(SUBTREE_SUFFIX) else rules.of
                extended[path] = lookup(path.removesuffix(SUBTREE_SUFFIX), self.database, self.ttl_ms)
        return extended

    def dump(self) -> list[Any]:
        return [self.database, self.ttl_ms, [list(rule) for rule in sorted(self.rules.items())]]

    @classmethod
    def load(cls, dumped: list[Any]) -> TtlPolicy:
        database, ttl_ms, rules = dumped
        return cls(database, ttl_ms, dict(rules))
