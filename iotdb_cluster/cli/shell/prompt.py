"""The interactive loop: a line editor with history, completion and pasted text, around a `Shell`."""

from __future__ import annotations

import re
import select
import sys
from collections.abc import Iterable
from functools import cache

from prompt_toolkit import PromptSession
from prompt_toolkit.auto_suggest import AutoSuggestFromHistory
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.filters import Condition
from prompt_toolkit.input.typeahead import get_typeahead
from prompt_toolkit.key_binding import KeyBindings
from prompt_toolkit.key_binding.key_processor import KeyPressEvent
from prompt_toolkit.keys import Keys
from prompt_toolkit.output import create_output
from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.connection import Disconnected, RequestRefused
from iotdb_cluster.cli.shell.history import ShellHistory
from iotdb_cluster.cli.shell.script import ScriptRun, may_have_more
from iotdb_cluster.cli.shell.shell import LOCAL_COMMANDS, PROMPT, Quit, Shell, completions
from iotdb_cluster.cli.shell.splitter import is_incomplete, lacks_semicolon, read_statements, split_lines
from iotdb_cluster.common.terminal import unfiltered
from iotdb_cluster.common.value_types import ClientType, Compressor, Encoding
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.sql import lexer
from iotdb_cluster.sql.v012 import lexer as old_lexer

# Words that the current dialect recognizes by their position, so that its grammars do not list them.
_CONTEXTUAL = """
COMPRESSOR CONDITION DATATYPE ENCODING FREEZE KEEP LINEAR MATERIALIZED PREVIOUS PURGE REFRESH SESSION UNDO VARIATION
READ READ_DATA READ_SCHEMA WRITE WRITE_DATA WRITE_SCHEMA MAINTAIN MANAGE_DATABASE MANAGE_ROLE MANAGE_USER USE_CQ
REFERENCE
"""

CONTINUATION_PROMPT = "     > "
SEMICOLON_HINT = "end with ; to run, Ctrl-C to discard"
PASTE_PAUSE_S = 0.2  # the longest pause between the parts of a paste
_PATH = re.compile(r"root(?:\.[^\s.,;()='\"]*)*\Z", re.IGNORECASE)
_WORD = re.compile(r"[A-Za-z_]+\Z")


@cache
def keywords(dialect: Dialect) -> list[str]:
    """Return the sorted keywords of a dialect. 0.12 also gets the current ones, which its fallback accepts."""
    from iotdb_cluster.query.functions.registry import FUNCTIONS  # slow to import

    words = {*lexer.KEYWORDS, *FUNCTIONS, *_CONTEXTUAL.split()}
    words.update(ClientType.__members__, Encoding.__members__, Compressor.__members__)
    if dialect.grammar.legacy_keywords:
        words.update(old_lexer.KEYWORDS)
    return sorted(words)


class _Completer(Completer):
    """Completes keywords, shell commands and, after `root.`, the paths that exist on the server."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:
        del complete_event
        before = document.text_before_cursor
        path = _PATH.search(before)
        if path is not None and "." in path[0]:
            yield from self._paths(path[0])
            return
        yield from complete_word(before, self._shell.dialect)

    def _paths(self, typed: str) -> Iterable[Completion]:
        try:
            children = completions(self._shell.connection, typed)
        except Disconnected, RequestRefused, TApplicationException:
            return  # running the statement will report the error
        for name in children:
            if name.startswith(typed):
                yield Completion(name, start_position=-len(typed))


def complete_word(before: str, dialect: Dialect) -> Iterable[Completion]:
    """Yield the shell commands and keywords that continue the text before the cursor."""
    prefix = before.lstrip().lower()
    for command in LOCAL_COMMANDS:
        if prefix and command.startswith(prefix):
            yield Completion(command, start_position=-len(prefix))
    word = _WORD.search(before)
    if word is None:
        return
    for keyword in keywords(dialect):
        if keyword.startswith(word[0].upper()):
            yield Completion(keyword.lower() if word[0].islower() else keyword, start_position=-len(word[0]))


def _awaits_semicolon(shell: Shell, text: str) -> bool:
    return lacks_semicolon(text, shell.dialect, tables=shell.uses_tables)


def _key_bindings(session: PromptSession[str], shell: Shell) -> KeyBindings:
    """Bind Enter to submit complete input, and to start a new line if the statement is incomplete."""
    keys = KeyBindings()

    def needs_more_input() -> bool:
        text = session.default_buffer.text
        return is_incomplete(text, shell.dialect, tables=shell.uses_tables) or _awaits_semicolon(shell, text)

    for key in ("enter", "c-j"):  # Enter arrives as c-j if it was typed before the editor took over the terminal

        @keys.add(key, filter=Condition(needs_more_input))
        def _(event: KeyPressEvent) -> None:
            event.current_buffer.newline(copy_margin=False)

        @keys.add(key, filter=~Condition(needs_more_input))
        def _(event: KeyPressEvent) -> None:
            event.current_buffer.validate_and_handle()

    return keys


def _session(shell: Shell, history: ShellHistory) -> PromptSession[str]:
    session: PromptSession[str] = PromptSession(
        history=history,
        output=create_output(unfiltered(sys.stdout)),  # the editor shows control characters as ^[ or <9b>
        completer=_Completer(shell),
        complete_while_typing=False,
        auto_suggest=AutoSuggestFromHistory(),
        multiline=True,
        prompt_continuation=lambda _width, _line, is_soft_wrap: "" if is_soft_wrap else CONTINUATION_PROMPT,
    )
    session.key_bindings = _key_bindings(session, shell)

    def hint() -> str:
        text = session.default_buffer.text
        return SEMICOLON_HINT if text.endswith("\n") and _awaits_semicolon(shell, text) else ""

    session.rprompt = hint
    return session


def _read(session: PromptSession[str], shell: Shell) -> str:
    text = session.prompt(PROMPT)
    while _awaits_semicolon(shell, text):  # other keys than Enter submit too, such as Esc and then Enter
        text = session.prompt(PROMPT, default=f"{text}\n")
    return text


def _discard_typed_ahead(session: PromptSession[str]) -> bool:
    """Drop the input that is waiting, and return whether it had any text.

    A terminal that does not mark a paste delivers it line by line, and a long one in several parts.
    """
    terminal = session.input
    keys = get_typeahead(terminal)
    with terminal.raw_mode():
        while select.select([terminal.fileno()], [], [], PASTE_PAUSE_S if keys else 0)[0] and not terminal.closed:
            keys += terminal.read_keys()
    return any(key.data.strip() for key in keys if key.key != Keys.CPRResponse)


def run_interactive(shell: Shell, continues_on_error: bool) -> None:
    """Read and run statements until `quit`, `exit` or the end of the input. Ctrl-C at the prompt discards the line.

    A failure discards the input that was entered before the user could see it, unless `continues_on_error` is set.
    """
    history = ShellHistory()
    session = _session(shell, history)
    has_discarded = False

    def on_failure() -> None:
        nonlocal has_discarded
        has_discarded |= _discard_typed_ahead(session)

    if not continues_on_error:
        shell.on_failure = on_failure
    while True:
        try:
            text = _read(session, shell)
        except KeyboardInterrupt:
            continue
        except EOFError:
            return
        statements = read_statements(split_lines(text), shell.dialect, tables=shell.uses_tables, needs_semicolons=True)
        run = ScriptRun(shell, continues_on_error)
        try:
            run.execute(statements)
        except Quit:
            history.save(text, not run.has_failed and not may_have_more(statements))
            return
        history.save(text, not run.has_failed)
        if has_discarded:
            print("The input that was typed or pasted after the failed statement was not run.", file=sys.stderr)
            has_discarded = False
