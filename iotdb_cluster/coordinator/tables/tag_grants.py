"""Checks a GRANT or REVOKE with a condition before it is proposed, and describes grants by tag to users."""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.auth.grant_sizes import check_grant_bytes, text_bytes
from iotdb_cluster.auth.tag_conditions import condition_text, tags_of
from iotdb_cluster.auth.tag_grants import TagGrant, TagGrants
from iotdb_cluster.coordinator.access.accounts import issuer_of
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.grant_changes import GrantChange
from iotdb_cluster.meta.grant_draft import GrantDraft
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.grant_coverage import missing_tags
from iotdb_cluster.tables.information_schema import Row


def may_grant(state: MetaState, user: str, statement: st.Grant) -> bool:
    """Return whether the user has the grant option for all devices that a GRANT or REVOKE concerns."""
    draft = GrantDraft(state.auth, state.tables)
    grants = (TagGrant(statement.scope, privilege, statement.condition) for privilege in statement.privileges)
    return user == state.auth.administrator or all(draft.divide_by_options(user, grant)[1] is None for grant in grants)


def table_command(
    state: MetaState, user: str, grant: st.Grant
) -> commands.ChangeTablePrivileges | commands.ChangeTagGrants:
    fields = grant.name, grant.is_role, grant.grant, grant.privileges, grant.scope, grant.option
    issuer = issuer_of(state, user)
    if grant.condition:
        return commands.ChangeTagGrants(*fields, grant.condition, issuer=issuer, behavior=grant.behavior)
    return commands.ChangeTablePrivileges(*fields, issuer=issuer, behavior=grant.behavior)


def _renamed_tables(state: MetaState, grant: TagGrant) -> list[Table]:
    renamed = dict(grant.renamed)
    return [table for table in state.tables.all_tables() if table.id in renamed] if renamed else []


def check_condition(state: MetaState, statement: st.Grant) -> None:
    """Raise CallerError if a condition cannot apply to the named table."""
    if not statement.grant or (table := state.tables.get(*statement.scope)) is None:
        return
    if table.query is not None:
        advice = "put the condition on its database, which limits the tables that the view reads"
        raise semantic_error(f"'{table.full_name}' is a view with a query and has no devices: {advice}")
    if missing := missing_tags(table, statement.condition):
        tags = ", ".join(tag.name for tag in table.tags) or "none"
        raise semantic_error(f"a grant can only test tags, not '{missing[0]}': {table.full_name} has {tags}")


def check_size(state: MetaState, grantor: str, statement: st.Grant) -> None:
    """Raise CallerError if a statement would make grants larger, and larger than their limits."""
    auth = state.auth
    holder = statement.is_role, statement.name
    if statement.condition:  # revoking the option for a part of a grant divides it, which also takes space
        before = auth.own_tag_grants().get(holder) or TagGrants()
        after = GrantChange(state, table_command(state, grantor, statement)).tag_grants(holder)
        growth = after.size_bytes - before.size_bytes
    else:
        growth = text_bytes(statement.scope) if statement.grant else 0
    if growth > 0:
        sizes = auth.table_grant_bytes(holder) + growth, auth.table_grant_bytes() + growth
        check_grant_bytes(statement.name, *sizes, by_administrator=grantor == auth.administrator)


def tag_grant_rows(state: MetaState, name: str, is_role: bool) -> Iterator[Row]:
    """Yield the rows of LIST PRIVILEGES.

    The condition is part of the privilege's name, so that no tool that reads the rows can take it for a full grant.
    """
    for role, grants in state.auth.tag_grants(name, is_role).items():
        for grant, option in grants.options.items():
            text = f"{grant.privilege} WHERE {condition_text(grant.condition)}"
            for table in _renamed_tables(state, grant):
                names = zip(tags_of(grant.condition), tags_of(grant.condition_in(table.id)), strict=True)
                text += "".join(
                    f" ({old} is now {new or 'missing'} in {table.full_name})" for old, new in names if old != new
                )
            yield role, str(grant.scope), text, option
