"""Reads the text of an input file: decompressed, decoded to UTF-8 and translated to standard CSV quoting."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import os
import re
import tempfile
import weakref
import zlib
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import IO, Any, cast

import numpy as np
import zstandard

from iotdb_cluster.cli.import_export.files.options import DataFileError, Options

_ESCAPED = rb'(?>[^,\\\r\n]|\\[,\\rn"])'
_FIELD = rb'(?:"' + _ESCAPED + rb'++(?<=")|root\.' + _ESCAPED + rb'*+|(?![ \t]*+")(?>[^,\\\r\n]|\\,)*+)'
_LINES = re.compile(rb'(?>(?!"-?\d[\d:.TZ+-]*",)' + _FIELD + rb"(?>," + _FIELD + rb")*+\r?\n)*+")
_LONE_QUOTE = re.compile(rb'"(?<=[^,"\\\r\n]")[^,"\r\n]')  # standard CSV would double it
_LEADING_QUOTE = re.compile(rb',""[^,"\r\n]')
_SPECIAL_FIELD = re.compile(rb'(?<![^,\n])(?!"[^"\\,\r\n]*+"(?:[,\r\n]|\Z))(?=[^,\r\n]*?["\\])(?>[^,\\\r\n]|\\.?)++')
_ESCAPE = re.compile(rb'\\([,\\rn"])')
_CONTROLS = {b"r": b"\r", b"n": b"\n"}

SAMPLE_BYTES = 1 << 20
# What the decompressors raise for a corrupt or truncated file.
READ_ERRORS = (OSError, EOFError, zlib.error, lzma.LZMAError, zstandard.ZstdError)
_BOMS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
# Adjacent non-ASCII letters are rare in Western languages, except as in Größe, süß, créée, määrä and insinööri.
_HIGH_RUN = re.compile(
    rb"(?!(?:[\xe4\xf6\xfc]\xdf|\xe9\xe9|\xe4\xe4|\xf6\xf6)(?![\x80-\xff]))(?<![\x80-\xff])[\x80-\xff]{2,}"
)
_BACKSLASHED = re.compile(rb'\\(["\\])')
_BACKSLASH_STYLE = re.compile(rb'[^"\\,;\t|\r\n]\\"[^",;\t|\r\n]')
_SIGN_IN_WORD = re.compile(r"[^\W\d_][¡-¿×÷‚„…†‡‰‹›•][^\W\d_]")  # no Western word has these inside


def has_iotdb_escapes(lines: bytes) -> bool:
    r"""Return whether the lines contain something that is typical of Apache IoTDB's CSV and not of standard CSV.

    Its export tool ends lines with CRLF. In other files, `\n` or `\\` is more likely part of a Windows path.
    """
    if b"\\," in lines or _LONE_QUOTE.search(lines):
        return True
    return lines.endswith(b"\r\n") and (b"\\" in lines or _LEADING_QUOTE.search(lines) is not None)


def is_iotdb_csv(chunks: Iterable[bytes]) -> bool:
    r"""Return whether all complete lines are valid in Apache IoTDB's CSV dialect. Each chunk must start a line.

    IoTDB's export tool puts quotes around a string but does not escape the quotes inside. It writes commas, line breaks
    and backslashes as `\,`, `\n`, `\r` and `\\`. So `"a\,b"` is valid in both dialects, with different meanings. Our
    own export quotes the time of every row that contains a backslash, which IoTDB never does; that tells the two apart.
    """
    commas = None
    for chunk in chunks:
        chunk = chunk[: chunk.rfind(b"\n") + 1]
        if not _LINES.fullmatch(chunk):
            return False
        for line in chunk.splitlines():
            # In standard CSV, a field that ends in a backslash would be joined to the next one.
            if commas is None or b"\\," in line:
                count = _ESCAPE.sub(b"", line).count(b",")
                commas = count if commas is None else commas
                if count != commas:
                    return False
    return commas is not None


def to_standard_csv(lines: bytes) -> bytes:
    """Translate complete lines from Apache IoTDB's CSV dialect to standard CSV."""
    return _SPECIAL_FIELD.sub(_standard_field, lines)


def _standard_field(match: re.Match[bytes]) -> bytes:
    field = match[0]
    if len(field) > 1 and field[:1] == field[-1:] == b'"':
        field = field[1:-1]
    text = _ESCAPE.sub(lambda escape: _CONTROLS.get(escape[1], escape[1]), field)
    return b'"' + text.replace(b'"', b'""') + b'"'


class TemporaryCopy:
    """A temporary file that is removed when this object is no longer referenced, or at exit."""

    def __init__(self) -> None:
        descriptor, name = tempfile.mkstemp(prefix="iotdb-import-")
        os.close(descriptor)
        self.path = Path(name)
        weakref.finalize(self, self.path.unlink, missing_ok=True)


@dataclass(frozen=True, slots=True)
class InputSource:
    """One table to read: a file, or one sheet of a workbook. `name` is what the user called the file."""

    path: Path
    name: str
    sheet: str = ""  # only set if the workbook has several
    stdin: TemporaryCopy | None = None  # a file is read more than once, so piped input is copied

    @property
    def title(self) -> str:
        return f"{self.name} [{self.sheet}]" if self.sheet else self.name

    @property
    def file_name(self) -> str:
        """The base of the names of the files that an import writes next to its input."""
        name = "stdin" if self.stdin else self.path.name
        return f"{name}.{self.sheet.replace(os.sep, '_')}" if self.sheet else name

    @property
    def size(self) -> int:
        return self.path.stat().st_size


def open_decompressed(path: Path) -> tuple[IO[bytes], IO[bytes]]:
    """Open a possibly compressed file. Return the decompressed stream and the raw file, whose offset shows progress."""
    raw = path.open("rb")
    head = raw.read(6)
    raw.seek(0)
    if head.startswith(b"\x1f\x8b"):
        return cast(IO[bytes], gzip.GzipFile(fileobj=raw)), raw
    if head.startswith(b"\x28\xb5\x2f\xfd"):
        reader = zstandard.ZstdDecompressor().stream_reader(raw, read_across_frames=True)
        return io.BufferedReader(cast(Any, reader), 1 << 20), raw
    if head.startswith(b"BZh"):
        return cast(IO[bytes], bz2.BZ2File(raw)), raw
    if head.startswith(b"\xfd7zXZ"):
        return cast(IO[bytes], lzma.LZMAFile(raw)), raw
    if head.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raw.close()
        raise DataFileError(
            "this is a zip archive or a workbook in another format: unpack it, or save it as .xlsx or CSV"
        )
    return raw, raw


class CsvQuoting(Enum):
    """How special characters inside a field are written."""

    STANDARD = auto()  # RFC 4180
    BACKSLASH = auto()  # the same, but a quote is \"
    IOTDB = auto()  # see `is_iotdb_csv`


@dataclass(frozen=True, slots=True)
class TextCoding:
    """The character encoding and the quoting style of a text file."""

    encoding: str
    quoting: CsvQuoting = CsvQuoting.STANDARD


class TextReader:
    """Reads the text of a file as UTF-8 with standard quoting."""

    def __init__(self, path: Path, coding: TextCoding) -> None:
        encoding = coding.encoding
        self._quoting = coding.quoting
        self._pending = b""
        self.at_end = False
        self._stream, self._raw = open_decompressed(path)
        self.encoding = encoding
        if encoding == "utf-8-sig":
            self._stream.read(3)
        is_utf8 = encoding in ("utf-8", "utf-8-sig")
        self._text = None if is_utf8 else io.TextIOWrapper(self._stream, encoding, newline="")

    def read(self, count: int) -> bytes:
        """Read about `count` bytes of text, and set `at_end` if they are the last."""
        if self._quoting is CsvQuoting.STANDARD:
            return self._read(count)
        lines = self.read_lines(count)
        if self._quoting is CsvQuoting.IOTDB:
            return to_standard_csv(lines)
        return _BACKSLASHED.sub(lambda escape: b'""' if escape[1] == b'"' else b"\\", lines)

    def read_lines(self, count: int) -> bytes:
        """Like `read`, but return complete lines only (possibly none), and do not translate the quoting."""
        data = self._pending + self._read(count)
        end = len(data) if self.at_end else data.rfind(b"\n") + 1 or data.rfind(b"\r") + 1
        self._pending = data[end:]
        return data[:end]

    def _read(self, count: int) -> bytes:
        if self._text is None:
            data = self._stream.read(count)
            self.at_end = len(data) < count
            return data
        try:
            text = self._text.read(count)
            self.at_end = len(text) < count
            return text.encode()
        except UnicodeError as error:
            raise DataFileError(f"the text is not {self.encoding}: {error}; use --encoding") from None

    @property
    def raw_bytes(self) -> int:
        """The number of bytes read from the file so far, before decompression."""
        return self._raw.tell()

    def close(self) -> None:
        self._stream.close()
        self._raw.close()


def detect_coding(path: Path, options: Options) -> TextCoding:
    """Detect the encoding and the quoting, unless the options give them."""
    encoding = _detect_encoding(path, options.encoding)
    if options.quoting is not None:
        return TextCoding(encoding, CsvQuoting.IOTDB if options.quoting == "iotdb" else CsvQuoting.STANDARD)
    with closing(TextReader(path, TextCoding(encoding))) as reader:
        sample = reader.read(SAMPLE_BYTES)
    if (
        sample.startswith(b"Time,")
        and any(map(has_iotdb_escapes, line_chunks(path, encoding)))
        and is_iotdb_csv(line_chunks(path, encoding))
    ):
        return TextCoding(encoding, CsvQuoting.IOTDB)
    return TextCoding(encoding, CsvQuoting.BACKSLASH if has_backslash_style(sample) else CsvQuoting.STANDARD)


def line_chunks(path: Path, encoding: str) -> Iterator[bytes]:
    """Yield the text of a file as UTF-8, in chunks of complete lines."""
    with closing(TextReader(path, TextCoding(encoding))) as reader:
        while not reader.at_end:
            yield reader.read_lines(SAMPLE_BYTES)


def read_text(path: Path, encoding: str | None = None) -> str:
    """Return a file's text without a byte order mark. Raise `DataFileError` if its encoding is unknown."""
    return b"".join(line_chunks(path, _detect_encoding(path, encoding))).decode()


def count_byte(data: bytes, byte: bytes) -> int:
    """Count the occurrences of one byte, several times faster than `bytes.count`."""
    return int(np.count_nonzero(np.frombuffer(data, np.uint8) == byte[0]))


def has_backslash_style(data: bytes) -> bool:
    """Return whether the text escapes quotes inside fields with a backslash."""
    return b"\\" in data and b'\\"' in data and _BACKSLASH_STYLE.search(data) is not None


def _detect_encoding(path: Path, requested: str | None) -> str:
    """Return a file's encoding: the requested one, that of its byte order mark, UTF-16, UTF-8 or Windows-1252."""
    stream, raw = open_decompressed(path)
    with stream, raw:
        head = stream.read(SAMPLE_BYTES)
        if requested is not None:
            try:
                name = codecs.lookup(requested).name
            except LookupError:
                raise DataFileError(f"--encoding {requested}: unknown encoding") from None
            return "utf-8-sig" if name == "utf-8" and head.startswith(codecs.BOM_UTF8) else name
        for mark, name in _BOMS:
            if head.startswith(mark):
                return name
        if 0 in head[:4] and head[:200].count(0) * 3 > len(head[:200]):  # in UTF-16, every other byte of ASCII is zero
            return "utf-16-le" if head[1:2] == b"\0" else "utf-16-be"
        decoder = codecs.getincrementaldecoder("utf-8")()
        checked = 0
        chunk = head
        while chunk:
            try:
                if not chunk.isascii() or decoder.getstate()[0]:
                    decoder.decode(chunk)
            except UnicodeDecodeError as error:
                return _guess_code_page(path, chunk, _line_at(path, checked + error.start))
            checked += len(chunk)
            chunk = stream.read(SAMPLE_BYTES)
    return "utf-8"


def _line_at(path: Path, offset: int) -> int:
    """Return the number of the line with a byte of the decompressed file."""
    stream, raw = open_decompressed(path)
    with stream, raw:
        chunks = (stream.read(min(SAMPLE_BYTES, offset - start)) for start in range(0, offset, SAMPLE_BYTES))
        return 1 + sum(count_byte(chunk, b"\n") for chunk in chunks)


def _guess_code_page(path: Path, chunk: bytes, line: int) -> str:
    """Return Windows-1252, which covers Latin-1, if the text is plausible in it. Otherwise raise `DataFileError`."""
    non_ascii = len(re.findall(rb"[\x80-\xff]", chunk))
    in_runs = sum(map(len, _HIGH_RUN.findall(chunk)))
    text = chunk.decode("cp1252", "replace")
    if in_runs * 3 > non_ascii or "\ufffd" in text or _SIGN_IN_WORD.search(text):
        raise DataFileError(
            f"{path.name}, line {line}: the text is neither UTF-8 nor a Western code page; specify its encoding, "
            "such as --encoding cp1250 (Central Europe), cp1251 (Cyrillic), gb18030, shift_jis"
        )
    return "cp1252"
