"""TTL rules for paths, which 1.0+ clients set on a device or on a subtree (`root.a.**`).

The most specific rule applies to a device: its own, or else that of its nearest ancestor. A database's TTL counts as a
rule for both `root.sg` and `root.sg.**`, but an explicit rule for either takes precedence.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import TTL_RULES_MAX
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.schema.paths import PathPattern, join_path, split_path

SUBTREE_SUFFIX = ".**"
_NODE = r"\." + PathPattern(("*",), below=False).regex()


def _series_regex(rules: list[str]) -> str:
    """Return a regular expression for the series that these rules cover, ignoring rules that override them."""
    devices = "|".join(re.escape(path) for path in rules if not path.endswith(SUBTREE_SUFFIX))
    prefixes = "|".join(re.escape(path.removesuffix(SUBTREE_SUFFIX)) for path in rules if path.endswith(SUBTREE_SUFFIX))
    choices = ((devices, _NODE), (prefixes, f"(?:{_NODE}){{2,}}"))
    return "|".join(f"(?:{paths}){rest}" for paths, rest in choices if paths)


class TtlRules:
    """The TTL in ms of each path that has a rule. None means that the path's points never expire."""

    def __init__(self) -> None:
        self._rules: dict[str, int | None] = {}

    def __len__(self) -> int:
        return len(self._rules)

    def __iter__(self) -> Iterator[tuple[str, int | None]]:
        return iter(sorted(self._rules.items()))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TtlRules) and self._rules == other._rules

    __hash__ = None  # type: ignore[assignment]

    # --- reading ------------------------------------------------------------------------------------------------------

    def of(self, device: str, database: str, database_ttl: int | None) -> int | None:
        """Return the effective TTL of a device, given its database and that database's TTL. None means no expiry."""
        if is_table_path(database):
            return database_ttl
        if device in self._rules:
            return self._rules[device]
        if device == database and database_ttl is not None:
            return database_ttl
        nodes = split_path(device)
        return self._inherited(nodes[:-1], database, database_ttl)

    def below(self, path: str, database: str, database_ttl: int | None) -> int | None:
        """Return the TTL of the devices below a path, apart from those with a more specific rule."""
        return self._inherited(split_path(path), database, database_ttl)

    def _inherited(self, nodes: tuple[str, ...], database: str, database_ttl: int | None) -> int | None:
        """Return the TTL that devices below the path `nodes` inherit if they have no rule of their own."""
        for length in range(len(nodes), 0, -1):
            path = join_path(nodes[:length])
            if path + SUBTREE_SUFFIX in self._rules:
                return self._rules[path + SUBTREE_SUFFIX]
            if path == database and database_ttl is not None:
                return database_ttl
        return None

    def inside(self, database: str) -> dict[str, int | None]:
        """Return the rules for paths below a database."""
        prefix = database + "."
        return {path: ttl for path, ttl in self._rules.items() if path.startswith(prefix)}

    def covers(self, path: str, database: str, database_ttl: int | None) -> bool:
        """Return whether a path inherits a rule or its database's TTL, or has a rule somewhere below it."""
        if path != database and any(other.startswith(path + ".") for other in self._rules):
            return True
        nodes = split_path(path)
        above = [join_path(nodes[:length]) for length in range(1, len(nodes))]
        return (database_ttl is not None and database in above) or any(
            other + SUBTREE_SUFFIX in self._rules
            and (other != "root" or self._rules[other + SUBTREE_SUFFIX] is not None)
            for other in above
        )

    def longest(self, database: str, database_ttl: int | None) -> int | None:
        """Return the longest TTL that any device of the database may have, or None if some may never expire."""
        if is_table_path(database):
            return database_ttl
        ttls = [
            *self.inside(database).values(),
            self.of(database, database, database_ttl),
            self._inherited(split_path(database), database, database_ttl),
        ]
        finite = [ttl for ttl in ttls if ttl is not None]
        return max(finite) if len(finite) == len(ttls) else None

    def patterns(self, database: str, database_ttl: int | None) -> dict[int, str]:
        """Return, for each finite TTL in a database, a regular expression for exactly the series that have it."""
        if is_table_path(database):  # rules do not apply to tables
            return {}
        ttls = {path: ttl for path, ttl in self if path.startswith(database + ".")}
        ttls |= {
            database: self.of(database, database, database_ttl),
            database + SUBTREE_SUFFIX: self._inherited(split_path(database), database, database_ttl),
        }
        nested: dict[str, list[str]] = {}  # by `**` rule: the rules that override it
        for path in ttls:
            nodes = split_path(path.removesuffix(SUBTREE_SUFFIX))
            above = (join_path(nodes[:length]) + SUBTREE_SUFFIX for length in range(len(nodes) - 1, 0, -1))
            nested.setdefault(next((rule for rule in above if rule in ttls), ""), []).append(path)
        by_ttl: dict[int, list[str]] = {}
        for path, ttl in ttls.items():
            if ttl is not None:
                by_ttl.setdefault(ttl, []).append(path)
        patterns = {}
        for ttl, paths in by_ttl.items():
            overridden = (rf"(?!(?:{_series_regex(nested[p])})\Z){_series_regex([p])}" for p in paths if p in nested)
            patterns[ttl] = "|".join(filter(None, [*overridden, _series_regex([p for p in paths if p not in nested])]))
        return patterns

    # --- changing -----------------------------------------------------------------------------------------------------

    def require_capacity(self, *paths: str) -> None:
        """Raise CallerError if adding rules for these paths would exceed the limit."""
        added = sum(path not in self._rules for path in paths)
        if added and len(self._rules) + added > TTL_RULES_MAX:
            raise CallerError(
                Status.METADATA_ERROR,
                f"the limit of {TTL_RULES_MAX} TTL rules is reached: remove some with UNSET TTL first",
            )

    def set(self, path: str, ttl_ms: int | None) -> None:
        self.require_capacity(path)
        self._rules[path] = ttl_ms

    def remove(self, *paths: str) -> bool:
        """Remove the rules for these paths, and return whether there were any."""
        existing = [path for path in paths if path in self._rules]
        for path in existing:
            del self._rules[path]
        return bool(existing)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> list[list[Any]]:
        return [[path, ttl] for path, ttl in self]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> TtlRules:
        rules = cls()
        rules._rules = dict(dumped)
        return rules
