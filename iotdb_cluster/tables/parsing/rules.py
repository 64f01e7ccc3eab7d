"""The grammar rules of statements about sessions, rows, devices, listings, privileges and MQTT rules."""

from __future__ import annotations

from lark.lexer import Token
from msgspec import structs

from iotdb_cluster.auth import GroupedPrivilege
from iotdb_cluster.auth.grouped_privileges import PATH_SCOPED, SHORTHANDS
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagCondition
from iotdb_cluster.auth.tag_grants import ROW_PRIVILEGES
from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import SOURCE, abbreviate
from iotdb_cluster.sql.times import duration_of, integer_of
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.ambiguous_dates import MISWRITTEN_DATE, ambiguous_date, is_arithmetic
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.mqtt.definitions import check_filter, define_rule
from iotdb_cluster.tables.parsing.names import current_database, fold_name, resolve_column, resolve_table
from iotdb_cluster.tables.parsing.values import date_time, value_rows

type _Clauses = tuple[str, ObjectName, dict[str, str]]

_MIRRORED = {"<": ">", "<=": ">=", ">": "<", ">=": "<="}
_GLOBAL = tuple(privilege.value for privilege in GroupedPrivilege if privilege not in PATH_SCOPED)
# The global privileges that each keyword of a GRANT stands for.
GLOBAL_PRIVILEGES = {
    **{name: (name,) for name in _GLOBAL},
    **{word: tuple(map(str, SHORTHANDS[word])) for word in ("SECURITY", "SYSTEM")},
    "ALL": _GLOBAL,
}


class MqttStatementRules:
    """Parser callbacks for the statements on MQTT rules and kept messages."""

    def mqtt_option(self, name: Token, _: Token, value: Token) -> tuple[str, str]:
        return fold_name(name), unquote(value)

    def mqtt_clauses(self, topic: Token, table: ObjectName, *options: tuple[str, str]) -> _Clauses:
        if len(dict(options)) < len(options):
            raise semantic_error("an option is specified twice")
        return unquote(topic), table, dict(options)

    def create_mqtt_rule(self, replace: bool, if_not_exists: bool, name: Token, clauses: _Clauses) -> st.CreateMqttRule:
        return st.CreateMqttRule(define_rule(fold_name(name), *clauses), replace, if_not_exists)

    def preview_mqtt_rule(self, clauses: _Clauses, topic: Token, payload: Token) -> st.PreviewMqttRule:
        return st.PreviewMqttRule(define_rule("", *clauses), unquote(topic), unquote(payload))

    def drop_mqtt_rule(self, if_exists: bool, name: Token) -> st.DropMqttRule:
        return st.DropMqttRule(fold_name(name), if_exists)

    def show_mqtt_rules(self) -> st.ShowMqttRules:
        return st.ShowMqttRules()

    def show_mqtt_rejections(self) -> st.ShowMqttRejections:
        return st.ShowMqttRejections()

    def mqtt_sender(self, name: Token | None = None) -> str | None:
        return None if name is None else unquote(name)

    def mqtt_filter(self, text: Token | None = None) -> str:
        return "#" if text is None else check_filter(unquote(text), "topic filter")

    def replay_mqtt_messages(self, user: str | None, topic_filter: str) -> st.ReplayMqttMessages:
        return st.ReplayMqttMessages(user, topic_filter)

    def discard_mqtt_messages(self, user: str | None, topic_filter: str) -> st.DiscardMqttMessages:
        return st.DiscardMqttMessages(user, topic_filter)


def _integer(text: str) -> int:
    number = integer_of(text)
    if number is None:
        raise semantic_error(f"{abbreviate(text)} is not an integer")
    return number


class CommonRules:
    """Parser callbacks for clauses that several statements share."""

    def if_exists(self, *keywords: Token) -> bool:
        return bool(keywords)

    if_not_exists = details = or_replace = restrict = with_option = option_for = if_exists

    def kind(self, *keywords: Token) -> st.RelationKind | None:
        """Return the kind of view that a statement names, or None for TABLE, which most statements use for any kind."""
        kind = st.RelationKind(" ".join(keywords).upper())
        return None if kind is st.RelationKind.TABLE else kind

    def table(self, *names: Token) -> ObjectName:
        return resolve_table(*names)

    def names(self, *names: Token) -> tuple[str, ...]:
        """Return the names in a list. Those that follow the name of a table are its columns."""
        return tuple(map(resolve_column, names))

    def where(self, text: Token | None = None) -> str | None:
        return None if text is None else str(text)


class SessionRules:
    """Parser callbacks for USE, SET, FLUSH, SHOW and DESCRIBE."""

    def use(self, name: Token) -> st.Use:
        return st.Use(fold_name(name))

    def set_dialect(self, _: Token, name: Token) -> st.SetDialect:
        if fold_name(name) not in ("table", "tree"):
            raise syntax_error(f"unknown SQL dialect {abbreviate(name)}: use TABLE or TREE")
        return st.SetDialect(fold_name(name) == "table")

    def flush(self, databases: tuple[str, ...] = ()) -> st.TableFlush:
        return st.TableFlush(databases)

    def show_databases(self, details: bool) -> st.ShowDatabases:
        return st.ShowDatabases(details)

    def show_tables(self, details: bool, database: Token | None = None) -> st.ShowTables:
        return st.ShowTables(current_database() if database is None else fold_name(database), details)

    def show_rollups(self, database: Token | None = None) -> st.TableSelect:
        where = "" if database is None else f" WHERE database = {quote_string(fold_name(database))}"
        return st.TableSelect(f"SELECT * FROM {INFORMATION_SCHEMA}.materialized_views{where}")

    def describe(self, table: ObjectName, details: bool) -> st.Describe:
        return st.Describe(table, details)

    def show_create(self, kind: st.RelationKind | None, table: ObjectName) -> st.ShowCreate:
        return st.ShowCreate(table, kind)

    def show_create_database(self, name: Token) -> st.ShowCreate:
        return st.ShowCreate(ObjectName(fold_name(name)))

    def show_current(self, _: Token, subject: Token) -> st.ShowCurrent:
        return st.ShowCurrent(subject.upper())

    def show_functions(self) -> st.TableSelect:
        titles = {
            "function_name": "FunctionName",
            "function_type": "FunctionType",
            "class_name(udf)": "ClassName(UDF)",
            "state": "State",
        }
        columns = ", ".join(f'CAST("{name}" AS TEXT) AS "{title}"' for name, title in titles.items())
        return st.TableSelect(f"SELECT {columns} FROM {INFORMATION_SCHEMA}.functions")

    def show_queries(self, clauses: Token) -> st.TableSelect:
        return st.TableSelect(f"SELECT * FROM {INFORMATION_SCHEMA}.queries {clauses}")


class RowRules:
    """Parser callbacks for statements about rows and devices."""

    def column_list(self, names: tuple[str, ...] | None = None) -> tuple[str, ...] | None:
        if names is not None and len(set(names)) < len(names):
            raise semantic_error("a column is named twice in the INSERT")
        return names

    def insert_values(self, table: ObjectName, columns: tuple[str, ...] | None, rest: Token) -> st.TableInsertStatement:
        rows = value_rows(SOURCE.get().text, rest.start_pos or 0)
        expressions = dict.fromkeys(text for row in rows for kind, text in row if kind is st.CellKind.EXPRESSION)
        return st.TableInsertStatement(table, columns, rows, expressions=tuple(expressions))

    def insert_query(self, table: ObjectName, columns: tuple[str, ...] | None, query: Token) -> st.TableInsertStatement:
        return st.TableInsertStatement(table, columns, query=query.strip())

    def assignments(self, *tokens: Token) -> tuple[tuple[str, str], ...]:
        pairs = tuple(zip(map(resolve_column, tokens[::3]), map(str, tokens[2::3]), strict=True))
        if len(dict(pairs)) < len(pairs):
            raise semantic_error("a column is set twice in the UPDATE")
        return pairs

    def update(self, table: ObjectName, assignments: tuple[tuple[str, str], ...], where: str | None) -> st.Update:
        return st.Update(table, assignments, where)

    def delete(self, table: ObjectName, where: str | None) -> st.Delete:
        return st.Delete(table, where)

    def forget_corrections(
        self, kind: st.RelationKind | None, if_exists: bool, table: ObjectName
    ) -> st.ForgetCorrections:
        if if_exists or kind is not None:
            raise syntax_error("expected ALTER TABLE name FORGET CORRECTIONS")
        return st.ForgetCorrections(table)

    def delete_devices(self, table: ObjectName, where: str | None) -> st.DeleteDevices:
        return st.DeleteDevices(table, where)

    def count_devices(self, table: ObjectName, where: str | None) -> st.CountTableDevices:
        return st.CountTableDevices(table, where)

    def offset(self, count: Token) -> tuple[str, int | None]:
        return "offset", _integer(count)

    def limit(self, count: Token | None = None) -> tuple[str, int | None]:
        return "limit", None if count is None else _integer(count)

    def show_devices(
        self, table: ObjectName, where: str | None, *clauses: tuple[str, int | None]
    ) -> st.ShowTableDevices:
        return st.ShowTableDevices(table, where, dict(clauses).get("offset") or 0, dict(clauses).get("limit"))


def _check_time(first: Token) -> None:
    """Refuse the time that starts with this token if it can be read both as a date and as arithmetic."""
    text, start = SOURCE.get().text, first.start_pos or 0
    if first.type == "DATE":
        if is_arithmetic(text, start, start + len(first)):
            raise ambiguous_date(first)
    elif date := MISWRITTEN_DATE.match(text, start):
        raise ambiguous_date(date[0])


class ConditionRules:
    """Parser callbacks for the conditions that DELETE supports."""

    def value(self, *tokens: Token) -> int | str:
        if tokens[0].type == "STRING":
            return unquote(tokens[0])
        _check_time(tokens[0])
        context, total, sign = SOURCE.get().context, 0, 1
        for token in tokens:
            if token.type in ("PLUS", "MINUS"):
                sign = -1 if token.type == "MINUS" else 1
            elif token.type == "DURATION":
                duration = duration_of(token, context.precision, calendar_years=True)
                if duration.months:
                    raise semantic_error(
                        f"{abbreviate(token)} has no fixed length: give the duration in days, or use a date"
                    )
                total += sign * duration.total
            elif token.type == "NUMBER":
                total += sign * _integer(token)
            else:
                total += context.now if token.type == "NOW" else date_time(token, context)
        return total

    def comparison(self, column: Token, operator: Token, value: int | str) -> st.Condition:
        return st.DeleteComparison(resolve_column(column), "!=" if operator == "<>" else str(operator), value)

    def reversed_comparison(self, value: int | str, operator: Token, column: Token) -> st.Condition:
        return self.comparison(column, Token(operator.type, _MIRRORED.get(operator, operator)), value)

    def between(self, column: Token, low: int | str, high: int | str) -> st.Condition:
        return self.all_of(
            st.DeleteComparison(resolve_column(column), ">=", low),
            st.DeleteComparison(resolve_column(column), "<=", high),
        )

    def member(self, column: Token, *values: int | str) -> st.Condition:
        return self.any_of(*(st.DeleteComparison(resolve_column(column), "=", value) for value in values))

    def is_null(self, column: Token) -> st.Condition:
        return st.DeleteComparison(resolve_column(column), "=", None)

    def all_of(self, *parts: st.Condition) -> st.Condition:
        return parts[0] if len(parts) == 1 else st.Junction(True, parts)

    def any_of(self, *parts: st.Condition) -> st.Condition:
        return parts[0] if len(parts) == 1 else st.Junction(False, parts)


class HistoryRules:
    """Parser callbacks for the statements that refresh and freeze the windows of materialized views."""

    def refresh_rollup(self, table: ObjectName, condition: st.Condition | None = None) -> st.TableStatement:
        return (
            st.RefreshMaterializedView(table) if condition is None else st.RecomputeMaterializedView(table, condition)
        )

    def freeze_rollup(
        self, kind: st.RelationKind | None, if_exists: bool, table: ObjectName, before: int | str
    ) -> st.FreezeWindows:
        _require_materialized(kind, "FREEZE")
        time = date_time(before, SOURCE.get().context) if isinstance(before, str) else before
        return st.FreezeWindows(table, if_exists, max(time, INT64_MIN))

    def accept_gaps(self, kind: st.RelationKind | None, if_exists: bool, table: ObjectName) -> st.AcceptGaps:
        _require_materialized(kind, "ACCEPT GAPS")
        return st.AcceptGaps(table, if_exists)


def _require_materialized(kind: st.RelationKind | None, clause: str) -> None:
    if kind is not st.RelationKind.MATERIALIZED_VIEW:
        raise syntax_error(f"{clause} is a clause of ALTER MATERIALIZED VIEW")


def _grant(
    grant: bool, words: tuple[str, ...], scope: ObjectName | None, holder: tuple[bool, str], option: bool
) -> st.Grant:
    """Build a GRANT or REVOKE. Without a scope it is global, and ALL also includes every table privilege on ANY."""
    privileges: list[TablePrivilege] = []
    global_names: list[str] = []
    for word in map(str.upper, words):
        if word not in GLOBAL_PRIVILEGES and word not in TablePrivilege.__members__:
            raise syntax_error(
                f"unknown privilege {abbreviate(word)}: use {', '.join((*TablePrivilege, *GLOBAL_PRIVILEGES))}"
            )
        if word != "ALL" and (scope is None) is (word not in GLOBAL_PRIVILEGES):
            needs = "needs ON ANY, ON DATABASE or ON TABLE" if scope is None else "is global: omit ON"
            raise semantic_error(f"the privilege {word} {needs}")
        privileges += [privilege for privilege in TablePrivilege if word in (privilege, "ALL")]
        global_names += GLOBAL_PRIVILEGES[word] if scope is None else ()
    (is_role, name), names = holder, tuple(dict.fromkeys(global_names))
    return st.Grant(grant, is_role, name, tuple(dict.fromkeys(privileges)), scope or ObjectName(), names, option)


def _with_condition(grant: st.Grant, words: tuple[str, ...], condition: TagCondition) -> st.Grant:
    """Limit a GRANT or REVOKE to some devices. ALL then means the privileges that concern rows."""
    if not condition:
        return grant
    if grant.global_names or not {"ALL", *ROW_PRIVILEGES}.issuperset(map(str.upper, words)):
        raise semantic_error("WHERE can limit only SELECT, INSERT and DELETE with ON: use two statements for others")
    privileges = tuple(privilege for privilege in grant.privileges if privilege in ROW_PRIVILEGES)
    return structs.replace(grant, privileges=privileges, condition=condition)


class PrivilegeRules:
    """Parser callbacks for GRANT, REVOKE and LIST PRIVILEGES."""

    def scope(self, scope: ObjectName | None = None) -> ObjectName | None:
        return scope

    def any_scope(self) -> ObjectName:
        return ObjectName()

    def database_scope(self, name: Token) -> ObjectName:
        return ObjectName(fold_name(name))

    def holder(self, kind: Token, name: Token) -> tuple[bool, str]:
        return kind.upper() == "ROLE", unquote(name)

    def grant(
        self,
        words: tuple[str, ...],
        scope: ObjectName | None,
        condition: TagCondition,
        holder: tuple[bool, str],
        option: bool,
        is_forced: bool,
    ) -> st.Grant:
        statement = _with_condition(_grant(True, words, scope, holder, option), words, condition)
        return structs.replace(statement, is_forced=is_forced)

    def revoke(
        self,
        option: bool,
        words: tuple[str, ...],
        scope: ObjectName | None,
        condition: TagCondition,
        holder: tuple[bool, str],
        behavior: DropBehavior,
    ) -> st.Grant:
        statement = _with_condition(_grant(False, words, scope, holder, option), words, condition)
        return structs.replace(statement, behavior=behavior)

    def drop_behavior(self, *words: Token) -> DropBehavior:
        return DropBehavior.of(*words)

    def list_privileges(self, holder: tuple[bool, str]) -> st.ListPrivileges:
        return st.ListPrivileges(*holder)
