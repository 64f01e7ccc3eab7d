"""The renames and grants that both a history and the advice of a refusal can call for."""

from __future__ import annotations

from tests.installation.undoing import effects
from tests.installation.undoing.model import Named, Table
from tests.installation.undoing.operator import DATABASE, TREE, Grant, Operator


async def rename_table(operator: Operator, table: Table, name: str) -> None:
    statement = f"ALTER TABLE IF EXISTS {DATABASE}.{table.name} RENAME TO {name}"
    await operator.execute(statement, effects.rename_table(table.named, name))


async def rename_column(operator: Operator, table: Table, column: Named, name: str) -> None:
    statement = f"ALTER TABLE {DATABASE}.{table.name} RENAME COLUMN IF EXISTS {column.name} TO {name}"
    await operator.execute(statement, effects.rename_column(table.named, column, name))


def _privilege(operator: Operator, grant: Grant) -> str:
    if operator.is_tree:
        return f"READ ON {'.'.join(filter(None, (TREE, grant.unit)))}.**"
    scope = f"TABLE {DATABASE}.{grant.table}" if grant.table else f"DATABASE {DATABASE}"
    return f"SELECT ON {scope}" + f" WHERE unit = '{grant.unit}'" * bool(grant.unit)


async def give(operator: Operator, grant: Grant) -> None:
    """Give the guest a grant. Each holder has one at a time, because a REVOKE also removes those within its scope."""
    for earlier in [earlier for earlier in operator.grants if earlier.holder == grant.holder]:
        await revoke(operator, earlier)
    operator.grants.append(grant)
    await operator.send(f"GRANT {_privilege(operator, grant)} TO {grant.holder}", "already")


async def revoke(operator: Operator, grant: Grant) -> None:
    operator.grants.remove(grant)
    await operator.send(f"REVOKE {_privilege(operator, grant)} FROM {grant.holder}", "does not have")
