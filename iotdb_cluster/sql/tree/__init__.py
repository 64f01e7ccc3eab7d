"""The dialect of clients from release 0.13 on: `*` is one node, expressions stand everywhere.

`parse(text, context, release)` gives a statement of `statements`, as `sql.parse` does for the dialect of 0.12.
"""

from iotdb_cluster.sql.tree.names import shown_path
from iotdb_cluster.sql.tree.parser import is_ready, outline, parse, parse_expression, parse_window, warm_up
from iotdb_cluster.sql.tree.schema_statements import (
    ActivateTemplate,
    AlterDatabase,
    ChangePrivileges,
    CreateContinuousQuery,
    CreateSeries,
    CreateTemplate,
    DeactivateTemplate,
    DropContinuousQuery,
    DropTemplate,
    Explain,
    ExtendTemplate,
    SetTemplate,
    ShowContinuousQueries,
    ShowTemplates,
    UnsetTemplate,
)

__all__ = [
    "ActivateTemplate",
    "AlterDatabase",
    "ChangePrivileges",
    "CreateContinuousQuery",
    "CreateSeries",
    "CreateTemplate",
    "DeactivateTemplate",
    "DropContinuousQuery",
    "DropTemplate",
    "Explain",
    "ExtendTemplate",
    "SetTemplate",
    "ShowContinuousQueries",
    "ShowTemplates",
    "UnsetTemplate",
    "is_ready",
    "outline",
    "parse",
    "parse_expression",
    "parse_window",
    "shown_path",
    "warm_up",
]
