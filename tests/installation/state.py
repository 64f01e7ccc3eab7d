"""What the model knows besides the rows of the table: definitions, side tables, backups and the center."""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.installation.alerts import AlertModel
from tests.installation.copies import CopyModel
from tests.installation.firmware import Rule
from tests.installation.grants import AccessModel
from tests.installation.joining.park import Park
from tests.installation.model import Insert, Key, Row, States
from tests.installation.queries import Condition, Result
from tests.installation.references import References
from tests.installation.subjects import Subject
from tests.installation.views import ViewModel

FIRST_NAMES = {"table": "cold.rooms", **{name: name for name in Row._fields[1:]}}


@dataclass
class SideRows:
    """The content of a side table. One client changes it, so each row has one state."""

    oldest_age: int  # that has not expired
    live: dict[Key, Row] = field(default_factory=dict)
    expired: list[Row] = field(default_factory=list)
    held_from: int | None = None  # the number of rows that had expired when its view over HOLD was created


@dataclass
class Definitions:
    """Everything besides the table's rows that a full restore puts back."""

    oldest_hour: int  # the start of the first hour that has not expired
    names: dict[str, str] = field(default_factory=FIRST_NAMES.copy)
    temp_type: str = "INT32"
    customer_sites: set[str] = field(default_factory=lambda: {"north"})
    ttl_ms: int = 0
    default_ttls_ms: dict[str, int | None] = field(default_factory=dict)  # by database
    comments: dict[str, str | None] = field(default_factory=dict)  # by the keys of `names`
    trial_columns: set[str] = field(default_factory=set)  # may exist, because a backup has overlapped their step
    views: dict[str, ViewModel] = field(default_factory=dict)  # the materialized ones, each after its source
    alerts: dict[str, AlertModel] = field(default_factory=dict)
    saved_query_owner: str = "root"
    access: AccessModel = field(default_factory=AccessModel)
    rule: Rule | None = None
    unchecked_states: States = field(default_factory=dict)  # of rows, between the last check and the backup
    expired: list[Row] = field(default_factory=list)  # the center keeps these
    hidden: list[Row] = field(default_factory=list)  # the expired rows that no DELETE has selected
    models: dict[str, str | None] = field(default_factory=dict)  # an attribute, by unit
    first_models: dict[str, str] = field(default_factory=dict)  # its values before their first recorded change
    secrets: dict[str, str] = field(default_factory=dict)  # by unit; the others have chosen passwords
    secret_name: str = ""
    side_tables: dict[str, SideRows] = field(default_factory=dict)
    references: References = field(default_factory=References)
    has_priced_view: bool = False
    park: Park | None = None
    documents: Result = field(default_factory=list)

    @property
    def direct_views(self) -> dict[str, ViewModel]:
        """The materialized views whose source is the table."""
        return {name: view for name, view in self.views.items() if view.form.source == "{table}"}

    def names_in(self, database: str) -> dict[str, str]:
        return self.names | {"table": self.names["table"].replace("cold", database)}


@dataclass
class Backup:
    states: States
    definitions: Definitions
    is_scheduled: bool = False  # it then has the schedule that took it


@dataclass
class CenterModel:
    """What makes the center's table differ from the edge's."""

    own_rows: list[Row] = field(default_factory=list)  # loaded there, under the edge's name
    range_deletes: list[Condition] = field(default_factory=list)  # only these may remove such rows
    has_view_break: bool = False  # it may then keep any earlier row of a materialized view
    other_sites_rows: list[Row] = field(default_factory=list)
    own_view_rows: Result = field(default_factory=list)  # in its copy of the hourly view
    models: dict[str, str | None] = field(default_factory=dict)  # the edge's attributes at the last check
    copies: dict[str, CopyModel] = field(default_factory=dict)  # by table

    @property
    def has_lost(self) -> bool:
        return any(copy.has_lost for copy in self.copies.values())


@dataclass
class Round:
    """What the steps of the present round change and need, and what they leave for its end."""

    changes: Subject
    needs: Subject
    states: States  # all that the rows may have had in it
    writable_from: int
    waiting: list[Insert] = field(default_factory=list)  # acknowledged by MQTT, but due only after the next replay
    renames: list[tuple[str, str]] = field(default_factory=list)  # the statements that undo and repeat each
    trial_columns: set[str] = field(default_factory=set)
    clock_step_ms: int = 0  # of all clocks

    @property
    def allows_overwrites(self) -> bool:
        """Whether the model can tell the outcome if a device sends a second value for a time."""
        return Subject.OVERWRITES not in self.needs and Subject.TABLE not in self.changes
