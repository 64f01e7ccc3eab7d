"""The grammar rules of all statements except SELECT."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

import msgspec
from lark.lexer import Token

from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.sql.ast import show
from iotdb_cluster.sql.ast import statements as st
from iotdb_cluster.sql.lalr import Rule
from iotdb_cluster.sql.rules.common import Clause
from iotdb_cluster.sql.rules.data import delete_range
from iotdb_cluster.sql.source import SOURCE, syntax_error
from iotdb_cluster.sql.times import int64_of, semantic_error, ttl_of
from iotdb_cluster.sql.v012.select import int32_of
from iotdb_cluster.sql.v012.values import IndexPredicate, Pair, V012Literal, plan_error_text


def _fields(clauses: Iterable[Any]) -> Clause:
    """Merge a rule's children into statement fields: a string is the path, dicts are merged, the rest is ignored."""
    fields: Clause = {}
    for clause in clauses:
        fields |= {"path": clause} if isinstance(clause, str) else clause if isinstance(clause, dict) else {}
    return fields


def _strings(tokens: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(str(token) for token in tokens)


def _level(text: str) -> int:
    return int32_of(text, f"the level {text[:20]} should be Int32.")


def _constructor_rule(kind: type[msgspec.Struct], *first: Any) -> Rule:
    """Return a grammar callback that builds a `kind` node, filling its fields from `first`, then from children."""
    count = len(kind.__struct_fields__) - len(first)
    return lambda *parts: kind(*first, *(str(part) if isinstance(part, Token) else part for part in parts[:count]))


def _keyword_rule(word: str) -> Rule:
    return lambda token: token.upper() == word


def _unsupported(kind: str, feature: str) -> Rule:
    message = plan_error_text(f"{feature} hasn't been supported yet")
    return lambda *_: st.Unsupported(kind, Status.QUERY_PROCESS_ERROR, message)


def _rule_name(kind: type) -> str:
    return re.sub("(?<!^)(?=[A-Z])", "_", kind.__name__).lower()


# By default a rule constructs the node class of the same name: `drop_user` builds a `DropUser`.
RULES_BY_CLASS_NAME: Final[dict[str, Rule]] = {
    _rule_name(kind): _constructor_rule(kind)
    for module in (st, show)
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct)
}
SIMPLE_RULES: Final[dict[str, Rule]] = {
    "show_all_ttl": lambda: show.ShowTtl(None),
    "show_version": lambda: show.ShowSystem("version"),
    "show_functions": lambda temporary=False: show.ShowSystem("temporary functions" if temporary else "functions"),
    "show_query_processlist": lambda: show.ShowSystem("query processlist"),
    "show_flush_task_info": lambda: show.ShowSystem("flush tasks"),
    "show_lock_info": lambda *_: show.ShowSystem("locks"),
    "show_triggers": lambda *_: show.ShowSystem("triggers"),
    "full_merge": lambda: st.Merge(full=True),
    "grant_role": _constructor_rule(st.GrantRoleToUser),
    "grant_privileges": _constructor_rule(st.PrivilegeChange, True),
    "revoke_privileges": _constructor_rule(st.PrivilegeChange, False),
    "user_or_role": _keyword_rule("ROLE"),
    "system_mode": _keyword_rule("READONLY"),
    "on_or_off": _keyword_rule("ON"),
    "temporary": lambda _: True,
    "cluster_wide": lambda _: True,
    "update": _unsupported("UPDATE", "Update"),
    "show_metadata": _unsupported("SHOW_METADATA", "Show metadata"),
    "describe": _unsupported("DESCRIBE", "Describe"),
    "create_index": _unsupported("CREATE_INDEX", "Create index"),
    "drop_index": _unsupported("DROP_INDEX", "Drop index"),
    **dict.fromkeys(("update_column", "load_auto_register", "load_verify", "trigger_event"), lambda *_: None),
}


class StatementRules:
    """The 0.12 grammar rules of statements other than SELECT. A rule for a clause returns the fields that it sets."""

    # --- data
    def measurements(self, *names: str) -> tuple[str, ...]:
        return _strings(names)

    def insert_values(self, *literals: V012Literal) -> tuple[str, ...]:
        return tuple(literal.text for literal in literals)

    def insert(
        self, device: str, measurements: tuple[str, ...], time: tuple[int, int], values: tuple[str, ...]
    ) -> st.Insert:
        if len(measurements) != len(values):
            raise semantic_error(
                f"the measurementList's size {len(measurements)} is not consistent with the valueList's size "
                f"{len(values)}"
            )
        timestamp, remainder = time
        remainders = (remainder,) if remainder else ()
        return st.Insert(device, measurements, (timestamp,), tuple(zip(values)), remainders=remainders)

    def delete(self, paths: tuple[str, ...], where: Clause | None = None) -> st.Delete:
        condition = where["where"] if where else None
        if isinstance(condition, IndexPredicate):
            raise semantic_error("For delete statement, where clause can only contain time expressions")
        return st.Delete(paths, *delete_range(condition))

    # --- schema
    def alias(self, *parts: Token) -> Clause:
        return {"alias": str(parts[-1])}

    def type_clause(self, _equals: Token, name: Token) -> Clause:
        return {"data_type": DataType[name.upper()]}

    def encoding_clause(self, _equals: Token, name: Token) -> Clause:
        return {"encoding": Encoding[name.upper()]}

    def compressor_clause(self, _equals: Token, name: Token) -> Clause:
        return {"compressor": Compressor[name.upper()]}

    def tags(self, pairs: tuple[Pair, ...]) -> Clause:
        return {"tags": pairs}

    def attributes(self, pairs: tuple[Pair, ...]) -> Clause:
        return {"attributes": pairs}

    def create_timeseries(self, *parts: str | Clause | Pair) -> st.CreateTimeseries:
        properties = tuple(part for part in parts if isinstance(part, tuple))
        return st.CreateTimeseries(**_fields(parts), properties=properties)

    def alter_drop(self, *keys: Token) -> st.AlterDrop:
        return st.AlterDrop(_strings(keys))

    def alter_upsert(self, *clauses: Clause) -> st.AlterUpsert:
        return st.AlterUpsert(**_fields(clauses))

    def set_ttl(self, path: str, ttl: Token) -> st.SetTtl:
        return st.SetTtl(path, ttl_of(ttl))

    def delete_partition(self, path: str, *partitions: Token) -> st.DeletePartition:
        return st.DeletePartition(path, tuple(int64_of(number) for number in partitions))

    # --- show and count
    def latest(self, _token: Token) -> Clause:
        return {"latest": True}

    def tag_equals(self, key: Token, _equals: Token, value: str | V012Literal) -> Clause:
        return {"tag": (str(key), value.unquoted if isinstance(value, V012Literal) else str(value))}

    def tag_contains(self, key: Token, value: str | V012Literal) -> Clause:
        return self.tag_equals(key, key, value) | {"contains": True}

    def show_timeseries(self, *parts: str | Clause) -> show.ShowTimeseries:
        return show.ShowTimeseries(**_fields(parts))

    def with_storage_group(self) -> Clause:
        return {"with_storage_group": True}

    def show_devices(self, *parts: str | Clause) -> show.ShowDevices:
        return show.ShowDevices(**_fields(parts))

    def count_timeseries(self, *parts: str) -> show.CountTimeseries:
        paths = [part for part in parts if not isinstance(part, Token)]
        level = None if len(paths) == len(parts) else _level(parts[-1])
        return show.CountTimeseries(path=paths[0] if paths else "root", level=level)

    def count_nodes(self, path: str, _equals: Token, level: Token) -> show.CountNodes:
        return show.CountNodes(path, _level(level))

    # --- users and utilities
    def drop_behavior(self, *words: Token) -> DropBehavior:
        try:
            return DropBehavior.of(*words)
        except ValueError:
            text, start = SOURCE.get().text, words[0].start_pos or 0
            raise syntax_error(text, start, "expected the end, CASCADE, RESTRICT or KEEP GRANTS") from None

    def revoke_role(self, role: Token, user: Token, behavior: DropBehavior) -> st.RevokeRoleFromUser:
        return st.RevokeRoleFromUser(str(role), str(user), behavior=behavior)

    def grant_watermark(self, *users: Token) -> st.GrantWatermark:
        return st.GrantWatermark(_strings(users))

    def revoke_watermark(self, *users: Token) -> st.RevokeWatermark:
        return st.RevokeWatermark(_strings(users))

    def flush(self, *parts: tuple[str, ...] | str) -> st.Flush:
        paths = [part for part in parts if isinstance(part, tuple)]
        words = [part for part in parts if isinstance(part, str)]
        return st.Flush(paths=paths[0] if paths else (), sequence=words[0].lower() == "true" if words else None)

    def kill(self, query_id: Token | None = None) -> st.Kill:
        return st.Kill(None if query_id is None else int64_of(query_id))

    def load_sg_level(self, _equals: Token, level: Token) -> int:
        return _level(level)
