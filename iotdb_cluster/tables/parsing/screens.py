"""The grammar rules of statements about screens."""

from __future__ import annotations

from lark.lexer import Token

from iotdb_cluster.common.password_masking import SECRET_PREFIX
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.tables import screen_statements as st
from iotdb_cluster.tables.charts.definition import check_screen_charts
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.parsing.names import written_name

NAME_CHARS_MAX = 64
_NameAndUser = tuple[str, str | None]


def _refuse_secret(text: str) -> None:
    """Keep a link that was pasted by mistake out of the audit log and the meta state."""
    if SECRET_PREFIX in text:
        raise semantic_error(
            "this statement must not contain a screen's link or a secret: SHOW SCREENS lists the names"
        )


class ScreenRules:
    """Parser callbacks for the statements about screens."""

    def screen(self, token: Token, user: Token | None = None) -> _NameAndUser:
        name = written_name(token)
        _refuse_secret(name)
        if len(name) > NAME_CHARS_MAX or not name.isprintable():
            raise semantic_error(f"a screen's name has up to {NAME_CHARS_MAX} visible characters: choose another")
        return name, None if user is None else str(unquote(user))

    def screen_charts(self, *tokens: Token) -> tuple[str, ...]:
        charts = tuple(str(unquote(token)) for token in tokens)
        _refuse_secret(" ".join(charts))
        check_screen_charts(charts)
        return charts

    def create_screen(
        self, replace: bool, if_not_exists: bool, screen: _NameAndUser, charts: tuple[str, ...]
    ) -> st.CreateScreen:
        if replace and if_not_exists:
            raise semantic_error("OR REPLACE and IF NOT EXISTS contradict each other: leave out one")
        return st.CreateScreen(*screen, charts, replace, if_not_exists)

    def drop_screen(self, if_exists: bool, screen: _NameAndUser) -> st.DropScreen:
        return st.DropScreen(*screen, if_exists)

    def share_screen(self, screen: _NameAndUser) -> st.ShareScreen:
        return st.ShareScreen(*screen)

    def unshare_screen(self, screen: _NameAndUser) -> st.UnshareScreen:
        return st.UnshareScreen(*screen)

    def resume_screen(self, screen: _NameAndUser) -> st.ResumeScreen:
        return st.ResumeScreen(*screen)

    def resume_screens(self) -> st.ResumeScreens:
        return st.ResumeScreens()

    def show_screens(self) -> st.ShowScreens:
        return st.ShowScreens()
