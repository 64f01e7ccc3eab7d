"""Finds the center's column for each column that a site sends, also after a rename at either end.

Tags identify rows. If a renamed tag became a second column, the center would store each row of the site twice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from msgspec import structs

from iotdb_cluster.common.link_records import ColumnBindings, Site
from iotdb_cluster.links.messages import Declaration, DeclaredColumn
from iotdb_cluster.links.schemas import common_type
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error


class ColumnMatch:
    """The columns of the center's table for one declaration. `columns` has those that exist, by their sent names."""

    def __init__(self, site: Site, sites: Iterable[Site], table: Table, declaration: Declaration) -> None:
        """Match the columns, given all `sites` of the center. Raises CallerError if two would share a column."""
        self.table = table
        self.recorded = site.bindings_of(table.name) or ColumnBindings(table.id)
        self._site = site
        self._edge_table = declaration.edge_table
        self._by_id = {column.id: column for column in table.columns}
        self._sent = {column.name: column for column in declaration.columns if column.category is not Category.TIME}
        self._sent_tags = [name for name, column in self._sent.items() if column.category is Category.TAG]
        others = (other.bindings_of(table.name) for other in sites if other.database == site.database)
        self._contested = self._contested_columns([self.recorded, *filter(None, others)])
        bound = self._contested | self._bound_tags()
        self.columns = {name: column for name in self._sent if (column := bound.get(name) or table.by_name.get(name))}
        self.columns |= self._renamed_labels({site.tag, *(column.name for column in bound.values())})
        self._check_distinct()

    def _renamed_labels(self, bound_names: Collection[str]) -> dict[str, TableColumn]:
        """Return the labels whose earlier names the site sends. Raises CallerError if one cannot store its column.

        A name is free for a new column if its label was renamed to resolve a conflict with this site, or is known to
        store something else that the site sends.
        """
        labels: dict[str, TableColumn] = {}
        taken = {column.name for column in self.columns.values()}
        for name, sent in self._sent.items():
            label = None if name in self.columns else self.table.by_written_name.get(name)
            if label is None or label.name in bound_names or (name, label.id) in self.recorded.contested:
                continue
            if label.name in taken or not _fits(sent, label):
                text = f"the edge sends the {sent.category.name} '{name}', but at the center that name stands for"
                advice = f"add the column '{name}' there with ALTER TABLE, or rename it at the edge"
                raise semantic_error(f"{text} the renamed {label.category.name} '{label.name}': {advice}")
            labels[name] = label
            taken.add(label.name)
        return labels

    def _bound_tags(self) -> dict[str, TableColumn]:
        tags = {name: self._by_id[column_id] for name, column_id in self.recorded.tags}
        if self._edge_table and self._edge_table == self.recorded.edge_table:
            # A new link sends present names, but the tags of a table are never dropped or reordered.
            return dict(zip(self._sent_tags, tags.values(), strict=False))
        return {name: tags[name] for name in self._sent_tags if name in tags}

    def _contested_columns(self, records: Iterable[ColumnBindings]) -> dict[str, TableColumn]:
        """Return the columns that suit this site, and that were renamed to free their name for another type."""
        columns: dict[str, TableColumn] = {}
        for name, column_id in (pair for record in records for pair in record.contested):
            column = self._by_id.get(column_id)
            if column and name in self._sent and column.name not in self._sent and _fits(self._sent[name], column):
                columns.setdefault(name, column)
        return columns

    def _check_distinct(self) -> None:
        site = self._site
        site_tag = self.recorded.site_tag
        if site_tag is not None and (name := self._by_id[site_tag].name) != site.tag:
            text = f"the tag '{site.tag}' of '{self.table.full_name}' was renamed to '{name}' at the center"
            raise semantic_error(f"{text}: rename it back, or create all sites of the database WITH (tag='{name}')")
        sent_names = {site.tag: site.tag}
        for name, column in self.columns.items():
            if (other := sent_names.setdefault(column.name, name)) != name:
                text = f"after a rename, both '{other}' and '{name}' would be stored in the column '{column.name}'"
                raise semantic_error(f"{text}: give that column another name at the center")

    def with_conflicts(self) -> ColumnBindings:
        """Return the site's record with the columns whose names it shares with a column of another type."""
        pairs = {pair for pair in self.recorded.contested if pair[0] in self._sent and pair[1] in self._by_id}
        pairs |= {(name, column.id) for name, column in self._contested.items()}
        pairs |= {(name, column.id) for name, column in self.columns.items() if not _fits(self._sent[name], column)}
        return structs.replace(self.recorded, contested=tuple(sorted(pairs)))

    def accepted(self) -> ColumnBindings:
        """Return the site's record for a table that has all of its columns."""
        return structs.replace(
            self.with_conflicts(),
            edge_table=self._edge_table,
            site_tag=self.table.by_name[self._site.tag].id,
            tags=tuple((name, self.columns[name].id) for name in self._sent_tags),
        )

    def omitted_tags(self) -> list[str]:
        """Return the center's tags that the site may have sent before, and now leaves out."""
        is_recorded = self.recorded.site_tag is not None
        earlier = [self._by_id[column_id] for _, column_id in self.recorded.tags] if is_recorded else self.table.tags
        present = {self._site.tag, *(column.name for column in self.columns.values())}
        return [tag.name for tag in earlier if tag.name not in present]

    def check_replaced_tags(self, used: Collection[str]) -> None:
        """Raise CallerError if a new tag may replace one of those `used` by the site's devices at the center."""
        omitted = [name for name in self.omitted_tags() if name in used]
        new = [name for name in self._sent_tags if name not in self.columns or self.columns[name].name not in used]
        if omitted and new:
            raise semantic_error(
                f"the site's rows at the center have the tag {_listed(omitted)}, but the edge sends {_listed(new)}, "
                "so rows could be stored twice: if a tag was renamed, give it the same name at both ends, and "
                f"otherwise add the tag {_listed(omitted)} at the edge, or rename the table at the center"
            )


def _fits(sent: DeclaredColumn, stored: TableColumn) -> bool:
    return common_type(sent, stored) is not None


def _listed(names: Sequence[str]) -> str:
    return ", ".join(f"'{name}'" for name in names)
