"""Applies the commands that give or take away grants, and decides what happens to whatever depends on them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from iotdb_cluster.auth import AuthState, GroupedPrivilege
from iotdb_cluster.auth.grantors import GRANTORS_MAX, NO_GRANTOR, Grant, Holder, PassedGrant, PathGrant, Sources
from iotdb_cluster.auth.grouped_privileges import EVERYWHERE
from iotdb_cluster.auth.state import V012Grants, revoke_members
from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.auth.tag_grants import GRANTED_VALUES_MAX, TAG_GRANTS_MAX, TagGrant, TagGrants
from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import commands, grant_refusals
from iotdb_cluster.meta.grant_draft import ALL_PRIVILEGES, AnyPrivilege, Dependent, GrantDraft, divided
from iotdb_cluster.meta.grant_refusals import holder_text, privilege_text, refusal
from iotdb_cluster.meta.levels import Features
from iotdb_cluster.meta.receivers import Notification, Receivers
from iotdb_cluster.meta.table_catalog import TableCatalog


class GrantState(Protocol):
    """The parts of `MetaState` that grants concern."""

    auth: AuthState
    tables: TableCatalog
    receivers: Receivers

    @property
    def features(self) -> Features: ...


class Handover(NamedTuple):
    """A grant that its grantor no longer supports. If it is kept, it has an `heir`, who may have given it before."""

    passed: PassedGrant
    heir: str | None = None
    earlier_option: bool | None = None


class GrantChange:
    """The effect of the commands of one statement. Creating it raises CallerError if they must be refused.

    The state changes only by `commit`. That leaves the dropping of an account or of a membership to the caller.
    """

    def __init__(self, state: GrantState, *parts: commands.GrantCommand) -> None:
        self._state = state
        self._auth = state.auth
        self._draft = GrantDraft(state.auth, state.tables)
        self._issuer = parts[0].issuer if state.features.grantors else NO_GRANTOR
        self._weakened: set[str] = set()  # the grantors who may lose an option
        self._lost_privileges: set[AnyPrivilege] = set()
        self._v012_grants: tuple[Holder, V012Grants] | None = None
        self._receiver_grant: commands.ChangeReceiverGrant | None = None
        self.notifications: list[Notification] = []  # those that end
        self.handovers: list[Handover] = []
        for command in parts:
            self._plan(command)
        self._resolve(parts[0].behavior)

    def commit(self) -> None:
        self._draft.commit()
        if self._v012_grants is not None:
            self._auth.store_v012_grants(*self._v012_grants)
        if (command := self._receiver_grant) is not None:
            self._state.receivers.set_granted(command.receiver, (command.is_role, command.name), command.grant)
        for alert, receiver in self.notifications:
            self._state.tables.set_notified(alert, receiver, is_notified=False)

    def tag_grants(self, holder: Holder) -> TagGrants:
        """Return the grants by tag that a user or role will have."""
        return self._auth.tag_grants_with(holder, self._draft.changes().get(holder, {}))

    def _plan(self, command: commands.GrantCommand) -> None:
        match command:
            case commands.GrantGrouped(name, is_role, option=option, privileges=privileges, paths=paths):
                self._auth.check_grantee((is_role, name))
                for grant in (PathGrant(path, privilege) for path in paths for privilege in privileges):
                    self._grant((is_role, name), grant, option)
            case commands.RevokeGrouped(name, is_role, privileges, paths):
                self._revoke_grouped((is_role, name), privileges, paths)
            case commands.ChangeTablePrivileges(
                privileges=on_tables, is_role=is_role, grant=is_grant, option=option, scope=scope
            ):
                grants = [TagGrant(scope, privilege, ()) for privilege in on_tables]
                self._change_table_grants((is_role, command.name), grants, is_grant, option)
            case commands.ChangeTagGrants(name, is_role, is_grant, on_tables, scope, option, condition):
                grants = [TagGrant(scope, privilege, condition) for privilege in on_tables]
                self._change_table_grants((is_role, name), grants, is_grant, option)
                self._check_tag_grants((is_role, name), scope, is_grant)
            case commands.ChangeReceiverGrant():
                self._change_receiver_grant(command)
            case commands.RevokeRoleFromUser(role, user):
                if (True, role) in self._draft.holders_for(user):
                    self._draft.lost_role = user, role
                    self._lose_all((False, user), role)
            case commands.DropRole(role):
                self._draft.dropped = True, role
                self._lose_all((True, role), role)
            case commands.DropUser(user):
                self._draft.dropped = False, user
                self._lose_all((False, user), None)  # its alerts stop

    def _grantor(self, holder: Holder, grant: Grant, verb: str) -> str:
        """Return in whose name the issuer acts. A 0.12 privilege lets a user administer all grants on paths."""
        operation = f"{verb}_{'ROLE' if holder[0] else 'USER'}_PRIVILEGE"
        is_administrative = isinstance(grant, PathGrant) and self._auth.permits(self._issuer, operation)
        return NO_GRANTOR if is_administrative else self._issuer

    def _require_option(self, grantor: str, grant: Grant) -> None:
        """Repeat the coordinator's check, which a concurrent REVOKE may have overtaken."""
        before = GrantDraft(self._auth, self._state.tables)
        if grantor != NO_GRANTOR and before.divide_by_options(grantor, grant)[1] is not None:
            text = f"No permissions for this operation: you need {privilege_text(grant)} WITH GRANT OPTION"
            raise CallerError(Status.NO_PERMISSION, text)

    # --- GRANT --------------------------------------------------------------------------------------------------------

    def _grant(self, holder: Holder, grant: Grant, option: bool) -> None:
        grantor = self._grantor(holder, grant, "GRANT")
        self._require_option(grantor, grant)
        if option and grantor != NO_GRANTOR and self._depends_on(holder, grantor, grant):
            raise refusal(
                f"A grant option cannot be granted back: yours for {privilege_text(grant)} comes from "
                f"{holder_text(holder)}. Omit WITH GRANT OPTION"
            )
        self._draft.add(PassedGrant(holder, grant, grantor, option))
        if grantor != NO_GRANTOR and len(self._draft.sources(holder, grant).keys() - {NO_GRANTOR}) > GRANTORS_MAX:
            raise refusal(
                f"{holder_text(holder).capitalize()} has this grant from {GRANTORS_MAX} users, which is the limit"
            )

    def _depends_on(self, holder: Holder, user: str, grant: Grant) -> bool:
        """Return whether a user would lose the option for a grant if a holder lost its options."""
        trial = GrantDraft(self._auth, self._state.tables)
        everywhere: Grant
        if isinstance(grant, PathGrant):
            everywhere = PathGrant(EVERYWHERE, grant.privilege)
        else:
            everywhere = TagGrant(ObjectName(), grant.privilege, ())
        for held in trial.within(holder, everywhere):
            trial.put(holder, held, {})
        trial.cut(trial.dependents(trial.grantors_among(holder), [grant.privilege]))
        return trial.divide_by_options(user, grant)[1] is not None

    def _change_table_grants(self, holder: Holder, grants: Sequence[Grant], is_grant: bool, option: bool) -> None:
        self._auth.check_grantee(holder)
        if is_grant:
            for grant in grants:
                self._grant(holder, grant, option)
            return
        outcomes = [self._revoke(holder, grant, only_option=option) for grant in grants]
        _check_not_foreign(holder, outcomes)

    def _check_tag_grants(self, holder: Holder, scope: ObjectName, is_grant: bool) -> None:
        grantee = f"{'Role' if holder[0] else 'User'} {holder[1]}"
        if is_grant and self.tag_grants(holder).exceeds_limits:
            limits = f"{TAG_GRANTS_MAX} privileges with conditions, and {GRANTED_VALUES_MAX} values in them"
            raise refusal(f"{grantee} may have at most {limits}: test a tag that the devices share")
        if not is_grant and not self._draft.changes():  # silence would suggest that access has ended
            advice = "use the scope and condition that LIST PRIVILEGES shows, or omit WHERE"
            raise refusal(f"{grantee} does not have a grant within {scope} that this condition narrows: {advice}")

    # --- REVOKE -------------------------------------------------------------------------------------------------------

    def _revoke_grouped(self, holder: Holder, privileges: Sequence[GroupedPrivilege], paths: Sequence[str]) -> None:
        """Revoke grouped privileges and their 0.12 members, which have no grantor."""
        self._auth.check_grantee(holder)
        v012_grants = self._auth.copy_v012_grants(holder)
        self._v012_grants = holder, v012_grants
        may_be_absent = self._state.features.repeatable_revokes or len(privileges) == len(GroupedPrivilege)
        outcomes = []
        for path in paths:
            for privilege in privileges:
                outcome = self._revoke(holder, PathGrant(path, privilege), only_option=False)
                if not outcome.has_own and revoke_members(v012_grants, privilege, path):
                    outcome = outcome._replace(is_changed=True)
                if not (outcome.is_changed or may_be_absent):
                    raise refusal(f"{'Role' if holder[0] else 'User'} {holder[1]} does not have {privilege} on {path}")
                outcomes.append(outcome)
        _check_not_foreign(holder, outcomes)

    def _revoke(self, holder: Holder, selection: Grant, *, only_option: bool) -> _Revoked:
        """Take away a privilege, or only its grant option, within a scope and a condition.

        The administrator overrules all grantors. A user takes back their own grants, or those without a grantor.
        """
        revoker = self._grantor(holder, selection, "REVOKE")
        self._require_option(revoker, selection)
        matches = [
            (grant, sources, within, rest)
            for grant, sources in self._draft.within(holder, selection).items()
            for within, rest in [divided(grant, selection)]
            if within is not None
        ]
        grantors = {grantor for _, sources, _, _ in matches for grantor in sources}
        has_own = revoker != NO_GRANTOR and revoker in grantors
        revoked = grantors if revoker == NO_GRANTOR else {revoker} if has_own else {NO_GRANTOR}

        remains: list[tuple[Grant | None, Sources]] = []
        for grant, sources, within, rest in matches:
            kept = {name: option and name not in revoked for name, option in sources.items()}
            kept = {name: option for name, option in kept.items() if only_option or name not in revoked}
            if kept != sources:
                self._draft.put(holder, grant, {})
                remains += (within, kept), (rest, sources)
                if any(sources.get(name) for name in revoked):
                    self._lose(holder, selection.privilege)
        for part, sources in remains:
            for grantor, option in sources.items():
                if part is not None:
                    self._draft.add(PassedGrant(holder, part, grantor, option))
        return _Revoked(bool(remains), has_own, not grantors <= revoked)

    def _lose(self, holder: Holder, privilege: AnyPrivilege) -> None:
        if privilege not in self._lost_privileges:
            self._weakened.update(self._draft.grantors_among(holder))
            self._lost_privileges.add(privilege)

    def _lose_all(self, holder: Holder, role: str | None) -> None:
        """Note that a user, or the members of a role, lose the grants of a role or else all of their own."""
        self._weakened.update(self._draft.grantors_among(holder))
        self._lost_privileges |= ALL_PRIVILEGES
        for receiver in self._state.receivers.granted_to((True, role)) if role is not None else ():
            self._lose_receiver(holder, receiver, None)

    def _change_receiver_grant(self, command: commands.ChangeReceiverGrant) -> None:
        holder = command.is_role, command.name
        receiver = self._state.receivers.named(command.receiver)
        self._auth.check_grantee(holder)
        self._receiver_grant = command
        # A user's alerts can have the receiver without a grant, and this statement is the way to end that.
        if not command.grant and (not command.is_role or command.name in receiver.roles):
            self._lose_receiver(holder, receiver.name, holder)

    def _lose_receiver(self, losers: Holder, name: str, revoked: Holder | None) -> None:
        """Find the alerts of a user, or of a role's members, whose owner will have no grant of a receiver."""
        receiver = self._state.receivers.named(name)
        for alert in self._state.tables.alerts():
            if alert.owner is None or alert.alert is None or name not in alert.alert.receivers:
                continue
            before = GrantDraft(self._auth, self._state.tables).holders_for(alert.owner)
            after = [holder for holder in self._draft.holders_for(alert.owner) if holder != revoked]
            if losers in before and not any(map(receiver.is_granted_to, after)):
                self.notifications.append(Notification(alert, name))

    # --- dependents ---------------------------------------------------------------------------------------------------

    def _resolve(self, behavior: DropBehavior) -> None:
        dependents = self._draft.dependents(self._weakened, self._lost_privileges)
        if behavior is DropBehavior.CASCADE:
            self._draft.cut(dependents)
            self.handovers = [Handover(passed._replace(grant=lost)) for passed, _, lost in dependents]
        elif behavior is DropBehavior.KEEP:
            self._keep(dependents)
            self.notifications = []
        elif dependents or self.notifications:
            shows_names = self._issuer == NO_GRANTOR or self._auth.permits(self._issuer, "LIST_USER")
            raise grant_refusals.has_dependents(dependents, self.notifications, shows_names=shows_names)

    def _keep(self, dependents: Sequence[Dependent]) -> None:
        """Make the issuer the grantor of the first grant of each chain, so that no grant escapes from all chains."""
        remaining = self._draft.branch()
        remaining.cut(dependents)
        first = [dependent for dependent in dependents if dependent.passed.grantor in self._weakened]
        self._draft.cut(first)
        for passed, _, lost in first:
            heir = self._grantor(passed.holder, lost, "GRANT")
            if heir != NO_GRANTOR and remaining.divide_by_options(heir, lost)[1] is not None:
                raise grant_refusals.cannot_keep()
            earlier_option = self._draft.sources(passed.holder, lost).get(heir)
            self.handovers.append(Handover(passed._replace(grant=lost), heir, earlier_option))
            self._draft.add(PassedGrant(passed.holder, lost, heir, passed.option))


def end_unsupported_grants(auth: AuthState, catalog: TableCatalog) -> None:
    """Remove what users had passed on before a restore replaced their accounts with ones that lack the option."""
    draft = GrantDraft(auth, catalog)
    draft.cut(draft.dependents(auth.grantors.names, ALL_PRIVILEGES))
    draft.commit()


def end_unsupported_sharing(auth: AuthState, catalog: TableCatalog) -> None:
    """Remove the passed-on grants that name a view which their grantor's option does not cover, or no longer does."""
    scopes = {ObjectName(view.database, view.name) for view in catalog.all_tables() if view.private_tags is not None}
    holders = sorted(auth.grantors.holders) if scopes else ()
    naming = [holder for holder in holders if any(grant.scope in scopes for grant in auth.grantors.of(holder))]
    if passed := [each for holder in naming for each in auth.grantors.held_by(holder) if each.grant.scope in scopes]:
        draft = GrantDraft(auth, catalog)
        draft.cut(draft.unsupported(passed))
        draft.commit()


class _Revoked(NamedTuple):
    """Whether a REVOKE has changed anything, and whether it met grants of its issuer and grants that it must leave."""

    is_changed: bool
    has_own: bool
    has_foreign: bool


def _check_not_foreign(holder: Holder, outcomes: Sequence[_Revoked]) -> None:
    """Raise CallerError if a REVOKE does nothing because the grants are those of other users."""
    if any(item.has_foreign for item in outcomes) and not any(item.is_changed or item.has_own for item in outcomes):
        text = (
            f"another user has passed this on to {holder_text(holder)}: ask that user or the administrator to revoke it"
        )
        raise CallerError(Status.NO_PERMISSION, f"No permissions for this operation: {text}")
