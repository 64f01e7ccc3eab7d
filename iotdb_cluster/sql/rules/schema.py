"""The grammar rules of databases, series, device templates and TTLs."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from lark.lexer import Token

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, Compressor, Encoding
from iotdb_cluster.schema import split_path
from iotdb_cluster.schema.globs import is_glob_node
from iotdb_cluster.sql.ast import statements as st
from iotdb_cluster.sql.ast.show import ShowTtl
from iotdb_cluster.sql.ast.statements import AlterDatabase, CreateSeries
from iotdb_cluster.sql.names import RESERVED_NAMES, first_duplicate, node_named, node_of, unquote
from iotdb_cluster.sql.rules.common import Clause, check_names, fields_of, raise_syntax_error
from iotdb_cluster.sql.source import SOURCE
from iotdb_cluster.sql.times import int64_of, is_duration, semantic_error, ttl_of

_REMOVED_NAMES = ("PLAIN_DICTIONARY", "LZO", "SDT", "PAA", "PLA")  # names that 1.0 dropped
_COMPRESSOR_KEYS = ("compressor", "compression")
_PROPERTIES = ("loss", "compdev", "compmintime", "compmaxtime", "max_point_number")


def require_no_wildcard(path: str) -> str:
    """Return the path unchanged, or raise a syntax error if it has a wildcard."""
    if "*" in path and any(map(is_glob_node, path.split("."))):
        raise_syntax_error()
    return path


def _parse_enum[Code: IntEnum](codes: type[Code], description: str, name: str) -> Code:
    member = codes.__members__.get(name.upper())
    if member is None or (name.upper() in _REMOVED_NAMES and not SOURCE.get().grammar.legacy_keywords):
        raise semantic_error(f"Unsupported {description}: {name.upper()}")
    return member


def _declaration_fields(parts: tuple[Any, ...]) -> Clause:
    """Convert the parts of a series declaration to fields of `CreateTimeseries`, with the dialect's defaults."""
    fields = fields_of(parts)
    keys = dict(fields.get("attributes", ()))
    shared_key = next((key for key, _ in fields.get("tags", ()) if key in keys), None)
    if shared_key is not None:
        raise semantic_error(f"Tag and attribute shouldn't have the same property key [{shared_key}]")
    pairs = {key.lower(): value for key, value in (part for part in parts if isinstance(part, tuple))}
    name = fields.pop("type", None) or pairs.pop("datatype", None)
    if name is None:
        raise semantic_error("Expecting datatype")
    kind = _parse_enum(ClientType, "datatype", name)
    dialect = SOURCE.get().dialect
    encoding, compressor = dialect.default_encoding(kind), dialect.default_compressor
    if "encoding" in pairs:
        encoding = _parse_enum(Encoding, "encoding", pairs.pop("encoding"))
    for key in _COMPRESSOR_KEYS:
        if key in pairs:
            compressor = _parse_enum(Compressor, "compression", pairs.pop(key))
    unknown = next((key for key in pairs if key not in _PROPERTIES), None)
    if unknown is not None:
        raise CallerError(Status.METADATA_ERROR, f"{unknown} is not a legal prop.")
    properties = tuple(pairs.items())
    return fields | {"data_type": kind, "encoding": encoding, "compressor": compressor, "properties": properties}


class SchemaRules:
    """The grammar rules of statements on databases, TTLs and series."""

    def rooted(self, root: Token, *nodes: Token) -> str:
        dots_allowed = SOURCE.get().grammar.dots_in_backquotes
        for node in nodes:
            if node.lower() in RESERVED_NAMES or ("." in node and not dots_allowed):
                raise_syntax_error(node)
        check_names(*nodes)
        return ".".join((str(root), *map(node_of, nodes)))

    def text(self, *tokens: Token) -> str:
        return "".join(map(unquote, tokens))

    # --- databases ----------------------------------------------------------------------------------------------------

    def option(self, key: Token, _equals: Token, number: Token) -> Clause:
        if key.upper() == "NEED_LAST_CACHE" and number.upper() in ("TRUE", "FALSE"):
            return {}  # last values are cached when they are read
        is_region_count = key.upper().removeprefix("MAX_") in ("SCHEMA_REGION_GROUP_NUM", "DATA_REGION_GROUP_NUM")
        if not is_region_count and key.upper() not in ("TTL", "TIME_PARTITION_INTERVAL"):
            raise_syntax_error(key)
        if key.upper() == "TTL":
            return {"ttl": self._ttl(number)}
        if number.type != "INT":
            raise_syntax_error(number)
        return {key.lower(): int64_of(number)}

    def create_database(self, path: str, *options: Clause) -> st.SetStorageGroup:
        fields = fields_of(options)
        return st.SetStorageGroup(path, fields.get("ttl"), fields.get("time_partition_interval"))

    def alter_database(self, path: str, *options: Clause) -> AlterDatabase:
        return AlterDatabase(path, tuple(fields_of(options)))

    def drop_databases(self, *paths: str) -> st.DeleteStorageGroups:
        return st.DeleteStorageGroups(paths, exact=True)

    # --- TTLs ---------------------------------------------------------------------------------------------------------

    @staticmethod
    def _ttl(token: Token) -> int:
        if token.type != "INT" and not is_duration(token.strip("'\"")):
            raise_syntax_error(token)
        return ttl_of(token)

    @staticmethod
    def _ttl_path(path: str) -> str:
        if "*" in path.removesuffix(".**") and any(map(is_glob_node, split_path(path.removesuffix(".**")))):
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"Illegal pattern path: {path}, pattern path should end with **, otherwise, it should be a specific "
                "database or device path without *",
            )
        return path

    def inf(self, _: Token) -> None:
        return None

    def set_ttl(self, path: str, ttl: Token | None) -> st.SetTtl:
        return st.SetTtl(self._ttl_path(path), None if ttl is None else self._ttl(ttl), any_path=True)

    def unset_ttl(self, path: str) -> st.UnsetTtl:
        return st.UnsetTtl(self._ttl_path(path), any_path=True)

    def show_ttl(self, *paths: str) -> ShowTtl:
        return ShowTtl(paths or None)

    # --- series -------------------------------------------------------------------------------------------------------

    def alias(self, name: Token) -> Clause:
        return {"alias": str(node_of(name))}

    def type(self, name: Token) -> Clause:
        return {"type": unquote(name)}

    def property(self, key: Token, _equals: Token, value: str) -> tuple[str, str]:
        return unquote(key), value

    def pair(self, key: str, _equals: Token, value: str) -> tuple[str, str]:
        return key, value

    def _require_unique_keys(self, pairs: tuple[tuple[str, str], ...]) -> st.Pairs:
        duplicate = first_duplicate(key for key, _ in pairs)
        if duplicate is not None:
            raise semantic_error(f"There's duplicate [{duplicate}] in tag or attribute clause.")
        return pairs

    def tags(self, *pairs: tuple[str, str]) -> Clause:
        return {"tags": self._require_unique_keys(pairs)}

    def attributes(self, *pairs: tuple[str, str]) -> Clause:
        return {"attributes": self._require_unique_keys(pairs)}

    def create_timeseries(self, path: str, *parts: Any) -> CreateSeries:
        return CreateSeries((st.CreateTimeseries(path=require_no_wildcard(path), **_declaration_fields(parts)),))

    def series(self, name: Token, *parts: Any) -> tuple[str, Clause]:
        return str(node_of(name)), _declaration_fields(parts)

    def create_aligned(self, device: str, *columns: tuple[str, Clause]) -> CreateSeries:
        require_no_wildcard(device)
        if len({name for name, _ in columns}) < len(columns):
            raise semantic_error("Measurement under an aligned device is not allowed to have the same measurement name")
        series = [st.CreateTimeseries(path=f"{device}.{name}", aligned=True, **fields) for name, fields in columns]
        return CreateSeries(tuple(series))

    def new_alias(self, _equals: Token, name: str) -> Clause:
        if not name:
            raise semantic_error("An alias must not be empty.")
        return {"alias": node_named(name)}

    def alter_rename(self, before: str, after: str) -> st.AlterRename:
        return st.AlterRename(before, after)

    def alter_set(self, *pairs: tuple[str, str]) -> st.AlterSet:
        return st.AlterSet(self._require_unique_keys(pairs))

    def alter_drop(self, *keys: str) -> st.AlterDrop:
        return st.AlterDrop(keys)

    def alter_add_tags(self, *pairs: tuple[str, str]) -> st.AlterAddTags:
        return st.AlterAddTags(self._require_unique_keys(pairs))

    def alter_add_attributes(self, *pairs: tuple[str, str]) -> st.AlterAddAttributes:
        return st.AlterAddAttributes(self._require_unique_keys(pairs))

    def alter_upsert(self, *clauses: Clause) -> st.AlterUpsert:
        return st.AlterUpsert(**fields_of(clauses))

    def alter_timeseries(self, path: str, change: st.AlterChange) -> st.AlterTimeseries:
        return st.AlterTimeseries(require_no_wildcard(path), change)

    def delete_timeseries(self, *paths: str) -> st.DeleteTimeseries:
        return st.DeleteTimeseries(paths, exact=True)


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
