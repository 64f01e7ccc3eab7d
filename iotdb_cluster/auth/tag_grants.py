"""Table privileges that hold only for the devices with certain tags; see docs/design/tag-grants.md.

They are kept apart from `TableGrants`, so that a check that cannot apply a condition never finds them.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from hashlib import sha256
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.auth.grant_sizes import text_bytes
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagCondition, tags_of, with_tags

ROW_PRIVILEGES = (TablePrivilege.SELECT, TablePrivilege.INSERT, TablePrivilege.DELETE)  # these can have a condition
TAG_GRANTS_MAX = 1_000  # of one user or role; each privilege counts
GRANTED_VALUES_MAX = 30_000  # in all these grants
CONDITION_CHARS_MAX = 262_144


class TagGrant(NamedTuple):
    """A privilege on the devices that meet a condition, whose tests are sorted by tag.

    A grant on several tables outlives the rename of a tag in one of them. `renamed` has the id of each such table, with
    the names that the tested tags have there now.
    """

    scope: ObjectName
    privilege: TablePrivilege
    condition: TagCondition
    renamed: tuple[tuple[int, tuple[str, ...]], ...] = ()

    def condition_in(self, table_id: int) -> TagCondition:
        """Return the condition with the names that its tags have in one table."""
        names = dict(self.renamed).get(table_id)
        return self.condition if names is None else with_tags(self.condition, names)

    def after_rename(self, table_id: int, new_names: Mapping[str, str]) -> TagGrant:
        """Return the grant for the same devices, after tags of a table in its scope got new names."""
        names = tuple(new_names.get(name, name) for name in tags_of(self.condition_in(table_id)))
        if len(set(names)) < len(names):  # the table lacked one of the tags, and now lacks another
            return self
        if self.scope.table:
            return self._replace(condition=tuple(sorted(with_tags(self.condition, names))))
        return self.with_names_in(table_id, names)

    @property
    def digest(self) -> str:
        """A short identity of the grant, by which a command can refer to it."""
        return sha256(json.dumps([self.scope, self.privilege, self.condition]).encode()).hexdigest()[:32]

    def with_names_in(self, table_id: int, names: tuple[str, ...]) -> TagGrant:
        """Return the grant with the names that its tags have in one table. An empty one means that it has none."""
        renamed = dict(self.renamed) | {table_id: names}
        if names == tags_of(self.condition):
            del renamed[table_id]
        return self._replace(renamed=tuple(sorted(renamed.items())))


class TagGrants:
    """The grants by tag of one user or role, each with its grant option.

    It is immutable, so worker threads can read it, and a cache can use its identity as a key.
    """

    def __init__(self, grants: Iterable[tuple[TagGrant, bool]] = ()) -> None:
        self.options: Mapping[TagGrant, bool] = dict(sorted(grants))  # of two equal grants, that with the option wins
        self._by_scope: dict[tuple[str, str, TablePrivilege], list[TagGrant]] = {}
        for grant in self.options:
            self._by_scope.setdefault((*grant.scope, grant.privilege), []).append(grant)

    @property
    def exceeds_limits(self) -> bool:
        values = sum(len(test.values) for grant in self.options for test in grant.condition)
        return len(self.options) > TAG_GRANTS_MAX or values > GRANTED_VALUES_MAX

    @cached_property
    def size_bytes(self) -> int:
        tests = (test for grant in self.options for test in grant.condition)
        scopes = sum(text_bytes(grant.scope) for grant in self.options)
        return scopes + sum(text_bytes((test.tag, *test.values)) for test in tests)

    def on(self, privilege: TablePrivilege, scope: ObjectName) -> Iterator[TagGrant]:
        """Yield the grants of a privilege on this scope, and on those that cover it."""
        for database, table in scope, (scope.database, ""), ("", ""):
            yield from self._by_scope.get((database, table, privilege), ())

    def touches(self, database: str) -> bool:
        """Return whether any grant is on this database, on a table in it, or on all databases."""
        return any(granted in ("", database) for granted, _, _ in self._by_scope)

    def at(self, privilege: TablePrivilege, scope: ObjectName) -> Sequence[TagGrant]:
        """Return the grants of a privilege on exactly this scope."""
        return self._by_scope.get((*scope, privilege), ())

    def scopes_within(self, privilege: TablePrivilege, scope: ObjectName) -> list[ObjectName]:
        """Return the scopes within a scope on which the privilege is granted."""
        scopes = [ObjectName(database, table) for database, table, own in self._by_scope if own is privilege]
        return list(filter(scope.covers, scopes))

    def after_rename(self, table: ObjectName, table_id: int, new_names: Mapping[str, str]) -> TagGrants:
        if not self.touches(table.database):
            return self
        return TagGrants(
            (grant.after_rename(table_id, new_names) if grant.scope.covers(table) else grant, option)
            for grant, option in self.options.items()
        )

    def with_only_tables(self, table_ids: Collection[int]) -> TagGrants:
        """Forget the renamed tags of all other tables."""
        if all(table_id in table_ids for grant in self.options for table_id, _ in grant.renamed):
            return self
        return TagGrants(
            (grant._replace(renamed=tuple(item for item in grant.renamed if item[0] in table_ids)), option)
            for grant, option in self.options.items()
        )

    def dump(self) -> Any:
        return msgspec.json.decode(msgspec.json.encode(list(self.options.items())))

    @classmethod
    def load(cls, dumped: Any) -> TagGrants:
        """Restore the result of `dump`. Raises ValueError if it is malformed."""
        return cls(msgspec.convert(dumped, list[tuple[TagGrant, bool]]))
