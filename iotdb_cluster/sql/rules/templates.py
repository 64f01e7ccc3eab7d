"""The grammar rules of device templates."""

from __future__ import annotations

from typing import Any

from lark.lexer import Token

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.sql.ast import statements as st
from iotdb_cluster.sql.names import first_duplicate, unquote
from iotdb_cluster.sql.rules.schema import require_no_wildcard


def _series(columns: tuple[tuple[str, dict[str, Any]], ...]) -> tuple[st.CreateTimeseries, ...]:
    duplicate = first_duplicate(name for name, _ in columns)
    if duplicate is not None:
        raise CallerError(Status.PATH_ILLEGAL, f"Path duplicated: {duplicate} is not a legal path")
    return tuple(st.CreateTimeseries(path=name, **fields) for name, fields in columns)


class TemplateRules:
    """The grammar rules of templates, written SCHEMA TEMPLATE in 0.13 and also DEVICE TEMPLATE in 1.0+."""

    def create_template(self, name: Token, *parts: Any) -> st.CreateTemplate:
        aligned = bool(parts) and parts[0] is True
        return st.CreateTemplate(unquote(name), aligned, _series(parts[aligned:]))

    def extend_template(self, name: Token, *columns: Any) -> st.ExtendTemplate:
        return st.ExtendTemplate(unquote(name), _series(columns))

    def drop_template(self, name: Token) -> st.DropTemplate:
        return st.DropTemplate(unquote(name))

    def set_template(self, name: Token, path: str) -> st.SetTemplate:
        return st.SetTemplate(unquote(name), require_no_wildcard(path))

    def unset_template(self, name: Token, path: str) -> st.UnsetTemplate:
        return st.UnsetTemplate(unquote(name), require_no_wildcard(path))

    def activate_template(self, path: str) -> st.ActivateTemplate:
        return st.ActivateTemplate(require_no_wildcard(path))

    def deactivate_template(self, *parts: str) -> st.DeactivateTemplate:
        named = isinstance(parts[0], Token)
        return st.DeactivateTemplate(unquote(parts[0]) if named else None, parts[named:])

    def show_templates(self) -> st.ShowTemplates:
        return st.ShowTemplates()

    def template_nodes(self, name: Token) -> st.ShowTemplates:
        return st.ShowTemplates("nodes", unquote(name))

    def template_paths(self, name: Token) -> st.ShowTemplates:
        return st.ShowTemplates("set", unquote(name))

    def template_devices(self, name: Token) -> st.ShowTemplates:
        return st.ShowTemplates("using", unquote(name))
