"""The grammar rules of statements about MQTT rules."""

from __future__ import annotations

from typing import TypeAlias

from lark.lexer import Token

from iotdb_cluster.auth.table_privileges import GrantScope
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.definitions import define_rule
from iotdb_cluster.tables.parsing.names import fold_name

_Clauses: TypeAlias = tuple[str, GrantScope, dict[str, str]]


class MqttStatementRules:
    """Parser callbacks for the statements that create, preview, list and drop MQTT rules."""

    def mqtt_option(self, name: Token, _: Token, value: Token) -> tuple[str, str]:
        return fold_name(name), unquote(value)

    def mqtt_clauses(self, topic: Token, table: GrantScope, *options: tuple[str, str]) -> _Clauses:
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
