"""Generated histories of GRANT, REVOKE, DROP and UNDO, compared with a model that has one fact for each tag value."""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from random import Random
from typing import NamedTuple

import pytest

from iotdb_cluster.auth import GroupedPrivilege
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagTest
from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.levels import LEVEL
from iotdb_cluster.meta.undo_records import DroppedAccount, UndoOrigin
from tests.support.meta_model import apply, bootstrap

USERS = ("anna", "bert", "carl", "dora")
ROLES = ("staff", "sales")
SCOPES = {"SELECT": ("*.*", "d.*", "d.t", "d.u"), "READ_DATA": ("root.**", "root.a.**", "root.a.x", "root.b.**")}
SITES = ("n", "e", "s")
ADMINISTRATOR = ALL_SITES = ""
STEPS = 120


class Fact(NamedTuple):
    holder: str
    grantor: str
    privilege: str
    scope: str
    site: str


class Refused(Exception):
    """Has a part of the expected message."""


@dataclass
class Model:
    roles: dict[str, set[str]] = field(default_factory=lambda: {user: set() for user in USERS})
    options: dict[Fact, bool] = field(default_factory=dict)

    def may_grant(self, user: str, fact: Fact, among: set[Fact]) -> bool:
        return user == ADMINISTRATOR or any(
            self.options[own]
            and own.holder in (user, *self.roles[user])
            and own.privilege == fact.privilege
            and fnmatchcase(fact.scope, own.scope)
            and own.site in (ALL_SITES, fact.site)
            for own in among
        )

    def supported(self) -> set[Fact]:
        found: set[Fact] = set()
        while added := {fact for fact in self.options.keys() - found if self.may_grant(fact.grantor, fact, found)}:
            found |= added
        return found

    def remove_holder(self, holder: str) -> None:
        self.options = {fact: option for fact, option in self.options.items() if fact.holder != holder}

    def require_options(self, facts: list[Fact]) -> None:
        if not all(self.may_grant(fact.grantor, fact, set(self.options)) for fact in facts):
            raise Refused("WITH GRANT OPTION")

    def grant(self, facts: list[Fact], option: bool) -> None:
        self.require_options(facts)
        without = deepcopy(self)
        without.remove_holder(facts[0].holder)
        if option and not all(without.may_grant(fact.grantor, fact, without.supported()) for fact in facts):
            raise Refused("granted back")
        for fact in facts:
            self.options[fact] = option or self.options.get(fact, False)

    def revoke(self, facts: list[Fact], only_option: bool) -> None:
        self.require_options(facts)
        holder, issuer, privilege, scope, site = facts[0]
        sites = {fact.site for fact in facts} if site else {ALL_SITES, *SITES}
        named = [
            fact
            for fact in self.options
            if (fact.holder, fact.privilege) == (holder, privilege)
            and fnmatchcase(fact.scope, scope)
            and fact.site in sites
        ]
        own = [fact for fact in named if fact.grantor == issuer]
        revoked = named if issuer == ADMINISTRATOR else own or [fact for fact in named if not fact.grantor]
        if not any(self.options[fact] or not only_option for fact in revoked):
            if not own and len(revoked) < len(named):
                raise Refused("another user has passed this on")
            if site:
                raise Refused("that this condition narrows")
        for fact in revoked:
            self.options[fact] = False
            if not only_option:
                del self.options[fact]

    def resolve(self, issuer: str, behavior: DropBehavior, losers: set[str]) -> int:
        """Treat the facts that have lost their support, and return their number."""
        supported = self.supported()
        dependents = self.options.keys() - supported
        if dependents and behavior is DropBehavior.RESTRICT:
            raise Refused("Dependent privileges exist")
        if behavior is DropBehavior.CASCADE:
            self.options = {fact: self.options[fact] for fact in supported}
            return len(dependents)
        first = [fact for fact in dependents if fact.grantor in losers]
        if not all(self.may_grant(issuer, fact, supported) for fact in first):
            raise Refused("KEEP GRANTS makes you the grantor")
        for fact, option in [(fact._replace(grantor=issuer), self.options.pop(fact)) for fact in first]:
            self.options[fact] = option or self.options.get(fact, False)
        return len(dependents)

    def members(self, holder: str) -> set[str]:
        return {user for user in USERS if holder in (user, *self.roles[user])}


def observed(state: MetaState) -> Model:
    """Read the facts from a snapshot, and check that the grantors agree with the grants that are enforced."""
    dumped = MetaState.load(state.dump()).auth.dump()
    assert dumped == state.auth.dump()

    def places(name: str, grant: list) -> list[tuple[str, str, str, str]]:
        scope = grant[0] if isinstance(grant[0], str) else str(ObjectName(*grant[0]))
        sites = grant[2][0][1] if len(grant) > 2 and grant[2] else [ALL_SITES]
        return [(name, grant[1], scope, site) for site in sites]

    enforced = [
        (name, [[*row[:2]], row[2], [], []], row[3]) for _, name, rows in dumped.get("tables", ()) for row in rows
    ]
    enforced += [(name, *row) for _, name, rows in dumped.get("tag_grants", ()) for row in rows]
    enforced += [(name, row[:2], row[2]) for kind in dumped.get("later", ()) for name, rows in kind for row in rows]
    recorded = {(name, str(grant)): by for _, name, rows in dumped.get("grantors", ()) for grant, by in rows}
    model = Model({user: set(state.auth.roles_of(user)) if user in state.auth.users() else set() for user in USERS})
    for name, grant, option in enforced:
        sources = recorded.pop((name, str(grant)), {ADMINISTRATOR: option})
        assert any(sources.values()) == option
        for grantor, given in sources.items():
            for _, *place in places(name, grant):
                fact = Fact(name, grantor, *place)
                model.options[fact] = given or model.options.get(fact, False)
    assert not recorded
    return model


def privilege_command(facts: list[Fact], is_grant: bool, option: bool, behavior: DropBehavior) -> commands.Command:
    holder, issuer, privilege, scope, site = facts[0]
    is_role = holder in ROLES
    if privilege == "READ_DATA":
        on_paths = holder, is_role, [GroupedPrivilege.READ_DATA], [scope]
        if is_grant:
            return commands.GrantGrouped(*on_paths, option, issuer=issuer)
        return commands.RevokeGrouped(*on_paths, issuer=issuer, behavior=behavior)
    name = ObjectName(*(part.strip("*") for part in scope.split(".")))
    fields = holder, is_role, is_grant, [TablePrivilege.SELECT], name, option
    if not site:
        return commands.ChangeTablePrivileges(*fields, issuer=issuer, behavior=behavior)
    condition = (TagTest.of("site", [fact.site for fact in facts]),)
    return commands.ChangeTagGrants(*fields, condition, issuer=issuer, behavior=behavior)


class History:
    def __init__(self, seed: int, outcomes: Counter[str]) -> None:
        self.random = Random(seed)
        self.outcomes = outcomes
        self.privilege = list(SCOPES)[seed % 3 == 0]
        self.state = MetaState()
        self.state.apply(1, bootstrap(1, LEVEL))
        self.model = Model()
        self.create_missing()

    def create_missing(self) -> None:
        for user in sorted(set(USERS) - set(self.state.auth.users())):
            apply(self.state, commands.CreateUser(user, f"scrypt$1$1${self.random.randbytes(16).hex()}$00"))
        for role in sorted(set(ROLES) - set(self.state.auth.roles())):
            apply(self.state, commands.CreateRole(role))

    def step(self) -> None:
        random, after = self.random, deepcopy(self.model)
        kind = random.choices(("grant", "revoke", "role", "drop"), (10, 3, 2, 1))[0]
        able = {user for fact, option in after.options.items() if option for user in after.members(fact.holder)}
        issuer = random.choice((ADMINISTRATOR, random.choice(USERS), *sorted(able)))
        holder, behavior = random.choice(USERS + ROLES), random.choice(list(DropBehavior))
        losers = after.members(holder)
        command: commands.Command
        try:
            if kind in ("grant", "revoke"):
                is_by_tag = self.privilege == "SELECT" and random.random() < 0.5
                sites = random.sample(SITES, random.randint(1, 3)) if is_by_tag else [ALL_SITES]
                scope = random.choice(SCOPES[self.privilege])
                facts = [Fact(holder, issuer, self.privilege, scope, site) for site in sites]
                option = (
                    random.random() < 0.7 if kind == "grant" else self.privilege == "SELECT" and random.random() < 0.3
                )
                command = privilege_command(facts, kind == "grant", option, behavior)
                (after.grant if kind == "grant" else after.revoke)(facts, option)
            elif kind == "role":
                role, user = random.choice(ROLES), random.choice(USERS)
                revoke = commands.RevokeRoleFromUser(role, user, issuer=issuer, behavior=behavior)
                command = revoke if role in after.roles[user] else commands.GrantRoleToUser(role, user)
                after.roles[user] ^= {role}
                losers = {user}
            else:
                drop = (commands.DropRole if holder in ROLES else commands.DropUser)(
                    holder, issuer=issuer, behavior=behavior
                )
                command = commands.DropUndoably(UndoOrigin("root", "DROP", 0, 1), drop)
                after.remove_holder(holder)
                after.roles = {
                    user: set() if user == holder else roles - {holder} for user, roles in after.roles.items()
                }
            dependents = after.resolve(issuer, behavior, losers)
        except Refused as refusal:
            self.outcomes[str(refusal)] += 1
            with pytest.raises(CallerError, match=str(refusal)):
                apply(self.state, command)
            assert observed(self.state) == self.model
            return
        self.outcomes[f"{kind} {behavior}"] += bool(dependents)
        result = apply(self.state, command)
        assert observed(self.state) == after, command
        if kind == "drop" and random.random() < 0.5:
            apply(self.state, commands.BeginUndo(result["number"]))
            assert observed(self.state) == self.model, command
            return
        self.model = after
        self.create_missing()

    def undo_earlier_drop(self) -> None:
        """Replace an account with its dropped predecessor. No grant may come back without its support."""
        if not (records := list(self.state.undo.with_subject(DroppedAccount))):
            return
        record, account = self.random.choice(records)
        kind = commands.DropRole if account.is_role else commands.DropUser
        apply(self.state, commands.DropUndoably(record.origin, kind(account.name, behavior=DropBehavior.CASCADE)))
        self.state = MetaState.load(self.state.dump())
        apply(self.state, commands.BeginUndo(record.number))
        self.model = observed(self.state)
        assert self.model.supported() == self.model.options.keys()


def run_histories(seeds: range) -> Counter[str]:
    outcomes: Counter[str] = Counter()
    for seed in seeds:
        history = History(seed, outcomes)
        for number in range(1, STEPS):
            history.step()
            if number % 20 == 0:
                history.undo_earlier_drop()
    return outcomes


def test_generated_histories_match_the_model() -> None:
    outcomes = run_histories(range(10))
    resolutions = {f"{kind} {word}" for kind in ("revoke", "role", "drop") for word in ("CASCADE", "KEEP GRANTS")}
    assert set(+outcomes) >= resolutions
    assert len(+outcomes) == len(resolutions) + 6  # and every kind of refusal


@pytest.mark.slow
@pytest.mark.parametrize("first", range(10, 70, 10))
def test_many_generated_histories_match_the_model(first: int) -> None:
    assert run_histories(range(first, first + 10))["Dependent privileges exist"] > 5
