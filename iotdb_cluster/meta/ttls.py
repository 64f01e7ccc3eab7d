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

BELOW = ".**"
_NODE = r"\." + PathPattern(("*",), below=False).regex()


def _series_of(rules: list[str]) -> str:
    """Return a regular expression for the series that these rules cover, ignoring rules that override them."""
    devices = "|".join(re.escape(path) for path in rules if not path.endswith(BELOW))
    prefixes = "|".join(re.escape(path.removesuffix(BELOW)) for path in rules if path.endswith(BELOW))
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

    def of(self, device: str, group: str, own: int | None) -> int | None:
        """Return the effective TTL of a device, given its database and that database's TTL. None means no expiry."""
        if is_table_path(group):
            return own
        if device in self._rules:
            return self._rules[device]
        if device == group and own is not None:
            return own
        nodes = split_path(device)
        return self._below(nodes[:-1], group, own)

    def _below(self, nodes: tuple[str, ...], group: str, own: int | None) -> int | None:
        """Return the TTL that devices below the path `nodes` inherit if they have no rule of their own."""
        for length in range(len(nodes), 0, -1):
            path = join_path(nodes[:length])
            if path + BELOW in self._rules:
                return self._rules[path + BELOW]
            if path == group and own is not None:
                return own
        return None

    def covers(self, path: str, group: str, own: int | None) -> bool:
        """Return whether a path inherits a rule or its database's TTL, or has a rule somewhere below it."""
        if path != group and any(one.startswith(path + ".") for one in self._rules):
            return True
        nodes = split_path(path)
        above = [join_path(nodes[:length]) for length in range(1, len(nodes))]
        return (own is not None and group in above) or any(
            one + BELOW in self._rules and (one != "root" or self._rules[one + BELOW] is not None) for one in above
        )

    def longest(self, group: str, own: int | None) -> int | None:
        """Return the longest TTL that any device of the database may have, or None if some may never expire."""
        if is_table_path(group):
            return own
        inside = [ttl for path, ttl in self._rules.items() if path.startswith(group + ".")]
        found = [*inside, self.of(group, group, own), self._below(split_path(group), group, own)]
        known = [ttl for ttl in found if ttl is not None]
        return max(known) if len(known) == len(found) else None

    def patterns(self, group: str, own: int | None) -> dict[int, str]:
        """Return, for each finite TTL in a database, a regular expression for exactly the series that have it."""
        if is_table_path(group):  # rules do not apply to tables
            return {}
        ttls = {path: ttl for path, ttl in self if path.startswith(group + ".")}
        ttls |= {group: self.of(group, group, own), group + BELOW: self._below(split_path(group), group, own)}
        nested: dict[str, list[str]] = {}  # by `**` rule: the rules that override it
        for path in ttls:
            nodes = split_path(path.removesuffix(BELOW))
            above = (join_path(nodes[:length]) + BELOW for length in range(len(nodes) - 1, 0, -1))
            nested.setdefault(next((rule for rule in above if rule in ttls), ""), []).append(path)
        by_ttl: dict[int, list[str]] = {}
        for path, ttl in ttls.items():
            if ttl is not None:
                by_ttl.setdefault(ttl, []).append(path)
        patterns = {}
        for ttl, paths in by_ttl.items():
            overridden = (rf"(?!(?:{_series_of(nested[p])})\Z){_series_of([p])}" for p in paths if p in nested)
            patterns[ttl] = "|".join(filter(None, [*overridden, _series_of([p for p in paths if p not in nested])]))
        return patterns

    # --- changing -----------------------------------------------------------------------------------------------------

    def set(self, path: str, ttl_ms: int | None) -> None:
        if path not in self._rules and len(self._rules) >= TTL_RULES_MAX:
            raise CallerError(
                Status.METADATA_ERROR,
                f"the limit of {TTL_RULES_MAX} TTL rules is reached: remove some with UNSET TTL first",
            )
        self._rules[path] = ttl_ms

    def forget(self, *paths: str) -> bool:
        """Remove the rules for these paths, and return whether there were any."""
        known = [path for path in paths if path in self._rules]
        for path in known:
            del self._rules[path]
        return bool(known)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> list[list[Any]]:
        return [[path, ttl] for path, ttl in self]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> TtlRules:
        rules = cls()
        rules._rules = dict(dumped)
        return rules
