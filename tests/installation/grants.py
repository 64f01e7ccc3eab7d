"""The accounts and table privileges that a cluster must have, by the rules of docs/tables.md and docs/tag-grants.md."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import product
from typing import Any, NamedTuple

PRIVILEGES = ("SELECT", "INSERT", "DELETE", "CREATE", "ALTER", "DROP")
ROW_PRIVILEGES = PRIVILEGES[:3]
ANY = "*.*"
Tests = frozenset[tuple[str, str]]  # tags, each with the SQL of its value


class Grant(NamedTuple):
    holder: str  # such as "USER acme" or "ROLE devices"
    privilege: str
    scope: str  # such as "*.*", "cold.*" or "cold.rooms"
    tests: Tests = frozenset()
    has_option: bool = False


def scope_sql(scope: str) -> str:
    return "ANY" if scope == ANY else f"DATABASE {scope[:-2]}" if scope.endswith(".*") else f"TABLE {scope}"


def alternatives(condition: str) -> list[Tests]:
    """Return a condition such as `site IN ('a', 'b') AND unit = current_user` as alternatives without lists."""
    lists = re.findall(r"(\w+) (?:= (\S+)|IN \((.*?)\))", condition)
    tests = [[(tag, value) for value in (single or values).split(", ")] for tag, single, values in lists]
    return [frozenset(alternative) for alternative in product(*tests)]


def listed_grants(user: str, records: Iterable[Mapping[str, Any]]) -> Iterator[Grant]:
    """Yield the grants in the result of LIST PRIVILEGES."""
    for record in records:
        holder = f"ROLE {record['Role']}" if record["Role"] else f"USER {user}"
        privilege, _, condition = record["Privileges"].partition(" WHERE ")
        for tests in alternatives(condition):
            yield Grant(holder, privilege, record["Scope"], tests, record["GrantOption"])


@dataclass
class AccessModel:
    """The users besides the administrator, their roles, and the grants of both."""

    users: dict[str, set[str]] = field(default_factory=dict)  # each with its roles
    roles: set[str] = field(default_factory=set)
    grants: set[Grant] = field(default_factory=set)

    def grants_of(self, user: str) -> set[Grant]:
        holders = {f"USER {user}", *(f"ROLE {role}" for role in self.users[user])}
        return {grant for grant in self.grants if grant.holder in holders}

    def allows(self, user: str, privilege: str, table: str) -> bool:
        """Return whether a user has a privilege on at least some rows of a table."""
        return user == "root" or any(
            grant.privilege == privilege and fnmatchcase(table, grant.scope) for grant in self.grants_of(user)
        )

    def add(self, grant: Grant) -> None:
        """Record a grant. Repeating one without its option leaves the option."""
        if grant._replace(has_option=True) not in self.grants:
            self.grants.discard(grant._replace(has_option=False))
            self.grants.add(grant)

    def revoke(self, revoked: Grant) -> None:
        """Remove the grants that lie within the scope and condition of another, or with `has_option` their options."""
        for grant in [each for each in self.grants if each[:2] == revoked[:2]]:
            if fnmatchcase(grant.scope, revoked.scope) and grant.tests >= revoked.tests:
                self.grants.remove(grant)
                if revoked.has_option:
                    self.grants.add(grant._replace(has_option=False))

    def drop(self, holder: str) -> None:
        kind, name = holder.split()
        self.grants = {grant for grant in self.grants if grant.holder != holder}
        if kind == "USER":
            del self.users[name]
        else:
            for roles in (self.roles, *self.users.values()):
                roles.discard(name)

    def rename_tag(self, table: str, old_name: str, new_name: str) -> None:
        """Rewrite the grants on the table. Those on its database keep the old name."""

        def renamed(grant: Grant) -> Grant:
            tests = frozenset((new_name if tag == old_name else tag, value) for tag, value in grant.tests)
            return grant._replace(tests=tests)

        self.grants = {renamed(grant) if grant.scope == table else grant for grant in self.grants}
