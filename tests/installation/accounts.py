"""Changes the accounts, grants and secrets of the edge, and records that in the model."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tests.installation.grants import ROW_PRIVILEGES, Grant, alternatives, scope_sql
from tests.installation.installation import Installation
from tests.installation.model import SITES
from tests.installation.sessions import password_of, retry

RESOLD = "resold.*"


def _clause(privileges: Sequence[str], scope: str, condition: str) -> str:
    listed = "ALL" if condition and privileges == ROW_PRIVILEGES else ", ".join(privileges)
    return f"{listed} ON {scope_sql(scope)}" + f" WHERE {condition}" * bool(condition)


class Accounts:
    """The administrator's statements on accounts. An instance must not outlive a restore, which replaces the model."""

    def __init__(self, installation: Installation) -> None:
        self._installation = installation
        self._edge = installation.edge
        self._forms = installation.forms
        self._defined = installation.defined
        self._access = installation.defined.access

    async def create_user(self, user: str) -> None:
        self._defined.secrets.pop(user, None)
        self._access.users[user] = set()
        await self._edge.execute(f"CREATE USER {user} '{password_of(user)}'", repeated="already exists")

    async def create_role(self, role: str) -> None:
        self._access.roles.add(role)
        await self._edge.execute(f"CREATE ROLE {role}", repeated="already")

    async def create_devices(self) -> None:
        units = self._installation.sites
        await self.create_role("devices")
        self._access.users |= {unit: {"devices"} for unit in units}
        await self._edge.execute(f"CREATE USERS {', '.join(units)} WITH ROLE devices")
        await self.admit(units)
        await self.issue_secrets()

    async def create_person(self, user: str, privileges: Sequence[str], scope: str, condition: str = "") -> None:
        kind, name = self._forms.holders[user].split()
        await self.create_user(user)
        if kind == "ROLE":
            await self.create_role(name)
            await self.grant_role(name, user)
        await self.grant(self._forms.holders[user], privileges, scope, condition)

    async def drop(self, holder: str) -> None:
        self._access.drop(holder)
        await self._edge.execute(f"DROP {holder}", repeated="not exist")

    async def grant_role(self, role: str, user: str) -> None:
        self._access.users[user].add(role)
        await self._edge.execute(f"GRANT ROLE {role} TO {user}", repeated="already")

    async def revoke_role(self, role: str, user: str) -> None:
        self._access.users[user].remove(role)
        await self._edge.execute(f"REVOKE ROLE {role} FROM {user}", repeated="does not have")

    async def grant(
        self, holder: str, privileges: Sequence[str], scope: str, condition: str = "", *, option: bool = False
    ) -> None:
        for privilege in privileges:
            for tests in alternatives(condition):
                self._access.add(Grant(holder, privilege, scope, tests, option))
        statement = f"GRANT {_clause(privileges, scope, condition)} TO {holder}"
        await self._edge.execute(statement + " WITH GRANT OPTION" * option)

    async def revoke(
        self, holder: str, privileges: Sequence[str], scope: str, condition: str = "", *, option: bool = False
    ) -> None:
        for privilege in privileges:
            for tests in alternatives(condition):
                self._access.revoke(Grant(holder, privilege, scope, tests, option))
        statement = f"REVOKE {'GRANT OPTION FOR ' * option}{_clause(privileges, scope, condition)} FROM {holder}"
        await self._edge.execute(statement, repeated="does not have")

    async def grant_receiver(self, receiver: str, holder: str) -> None:
        self._access.add(Grant(holder, "NOTIFY", f"RECEIVER {receiver}"))
        await self._edge.execute(f"GRANT NOTIFY ON RECEIVER {receiver} TO {holder}")

    async def pass_on(self) -> None:
        """Let the seller pass a grant on to the buyer. The checks require that it stays dependent on the seller's."""
        for user in ("seller", "buyer"):
            if user not in self._access.users:
                await self.create_user(user)
        await self.grant("USER seller", ["SELECT"], RESOLD, option=True)
        self._access.add(Grant("USER buyer", "SELECT", RESOLD))
        await self._edge.execute(f"GRANT SELECT ON {scope_sql(RESOLD)} TO USER buyer", "seller")

    async def take_back(self) -> None:
        """Revoke the seller's grant, and with it the buyer's."""
        for user in ("seller", "buyer"):
            self._access.revoke(Grant(f"USER {user}", "SELECT", RESOLD))
        await self._edge.execute(f"REVOKE SELECT ON {scope_sql(RESOLD)} FROM USER seller CASCADE")

    @property
    def device_scope(self) -> str:
        return "cold.*" if self._forms.grants_devices_the_database else self._defined.names["table"]

    async def admit(self, units: Iterable[str]) -> None:
        """Let some devices write their own rows, with the present names."""
        names = self._defined.names
        for holder, unit in {self._forms.holders[unit]: unit for unit in units}.items():
            sites = f"IN {SITES}" if holder.startswith("ROLE") else f"= '{self._installation.sites[unit]}'"
            of_site = f"{names['site']} {sites} AND " * self._forms.limits_devices_by_site
            await self.grant(holder, ["INSERT"], self.device_scope, f"{of_site}{names['unit']} = current_user")

    async def issue_secrets(self) -> None:
        """Give all devices new secrets, which they use from their next connection on."""
        installation = self._installation

        async def attempt() -> None:
            await self.drop_unused_secrets()  # the result of an earlier attempt may be lost
            name = f"s{installation.now_ms():x}"
            rows = await self._edge.query_once(f"CREATE SECRET {name} FOR USER {', '.join(installation.sites)}")
            self._defined.secrets = {row["User"]: row["Secret"] for row in rows}
            self._defined.secret_name = name
            installation.note(f"the devices have the secrets {name}")

        await retry("CREATE SECRET", attempt)

    async def drop_unused_secrets(self) -> None:
        units = ", ".join(self._installation.sites)
        rows = await self._edge.records(f"SHOW SECRETS FOR USER {units}")
        for name in sorted({row["Name"] for row in rows if row["Kind"] == "secret"} - {self._defined.secret_name}):
            await self._edge.execute(f"DROP SECRET IF EXISTS {name} FOR USER {units}")
