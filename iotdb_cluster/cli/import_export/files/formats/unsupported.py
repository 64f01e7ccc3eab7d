"""Refuses by name the formats that import cannot read, and that would otherwise be mistaken for delimited text."""

from __future__ import annotations

import re
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage, ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.sources import open_decompressed

HEAD_BYTES = 4_096
COPY_COMMAND = r"psql's \copy (SELECT * FROM TABLE) TO 'FILE.csv' CSV HEADER"
_CONVERT = "convert it to CSV or Parquet, with a time in each row"


class _Signature(NamedTuple):
    name: str
    pattern: bytes  # matches the start of the file
    advice: str = _CONVERT


_SIGNATURES = (
    _Signature("a NEM13 meter data file", rb'"?100"?,"?NEM13\b'),
    _Signature("a NEM12 meter data file", rb'"?100"?,"?NEM12\b|200,[^,\n]+,.*\r?\n300,\d{8},'),
    _Signature("an EDIFACT message, such as MSCONS", rb"UNA:\+|UNB\+UNO"),
    _Signature("an HTML page", rb"(?i)<(?:!doctype html|html|table)\b"),
    _Signature("Green Button XML", rb"(?s)<.*naesb\.org/espi", "download the data as CSV"),
    _Signature("an XML document", rb"<\?xml|<[\w:]+ xmlns"),
    _Signature("a PDF document", rb"%PDF-\d"),
    _Signature("an SQLite database", rb"SQLite format 3\0", "export a table with sqlite3 -csv -header"),
    _Signature("a DuckDB database", rb"(?s).{8}DUCK.\0\0\0", "export a table with COPY ... TO 'FILE.parquet'"),
    _Signature("a PostgreSQL archive", rb"PGDMP", "write a table as text with pg_restore -a -t TABLE -f FILE.sql"),
    _Signature("PostgreSQL's binary COPY format", rb"PGCOPY\n\xff", f"export the table with {COPY_COMMAND}"),
    _Signature("a MySQL or SQLite dump", rb"-- (?:MySQL|MariaDB) dump|/\*M!\d|PRAGMA foreign_keys="),
    _Signature("an HDF5 or NetCDF file", rb"\x89HDF\r\n|CDF[\x01\x02\x05]"),
    _Signature("an Arrow or Feather file", rb"ARROW1\0|FEA1"),
    _Signature("an Avro file", rb"Obj\x01"),
    _Signature("an ORC file", rb"ORC[\0-\x08\n-\x1f]"),
    _Signature("a compressed Parquet file", rb"PAR1\x15", "decompress it"),
    _Signature("an ASAM MDF file", rb"(?:MDF {5}|UnFinMF )\d"),
    _Signature("a LabVIEW TDMS file", rb"(?s)TDSm.\0\0\0"),
    _Signature("a MATLAB file", rb"MATLAB \d\.\d MAT-file"),
    _Signature("a Campbell TOB file", rb'"TOB[123]",', "convert it to TOA5"),
    _Signature("a 7z, RAR or tar archive", rb"(?s)7z\xbc\xaf|Rar!\x1a|.{257}ustar[ \0]", "unpack it"),
)


def _signature(file: InputFile) -> _Signature | None:
    stream, raw = open_decompressed(file.source.path)
    with stream, raw:
        head = stream.read(HEAD_BYTES)
    if head.startswith((b"\xff\xfe", b"\xfe\xff")):
        head = head.decode("utf-16", "ignore").encode()
    head = head.removeprefix(b"\xef\xbb\xbf").lstrip(b"\r\n ")
    return next((signature for signature in _SIGNATURES if re.match(signature.pattern, head)), None)


def _refuse(file: InputFile) -> InputTable:
    name, _, advice = _signature(file) or _Signature("in an unknown format", b"")
    raise DataFileError(f"this is {name}, which import cannot read: {advice}")


FORMAT = ImportFormat(DetectionStage.UNSUPPORTED, (), lambda file: _signature(file) is not None, _refuse)
