"""The grammar rules of statements about secrets."""

from __future__ import annotations

import re

from lark.lexer import Token

from iotdb_cluster.common.secrets import USERS_PER_STATEMENT, is_secret, user_name_problem
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables import secret_statements as st
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.parsing.names import fold_name

NAME_CHARS_MAX = 32
_NAME = re.compile(rf"[\w.-]{{1,{NAME_CHARS_MAX}}}")


def _secret_name(token: Token) -> str:
    name = fold_name(token)
    if is_secret(name):  # it would be written to the meta group's log
        raise semantic_error("write the name of the secret instead of its value: SHOW SECRETS lists the names")
    if not _NAME.fullmatch(name):
        raise semantic_error(
            f"a secret's name has up to {NAME_CHARS_MAX} letters, digits, underscores, dots and hyphens"
        )
    return name


class SecretRules:
    """Parser callbacks for the statements about secrets."""

    def user_names(self, *names: Token) -> tuple[str, ...]:
        if len(names) > USERS_PER_STATEMENT:
            raise semantic_error(f"a statement can name at most {USERS_PER_STATEMENT} users: use iotdb accounts")
        return tuple(dict.fromkeys(str(unquote(name)) for name in names))

    def create_users(self, users: tuple[str, ...], role: Token) -> st.CreateUsers:
        for user in users:
            if (problem := user_name_problem(user)) is not None:
                raise semantic_error(f"the user name {abbreviate(user)!r} {problem}")
        return st.CreateUsers(users, str(unquote(role)))

    def create_secret(self, name: Token, users: tuple[str, ...]) -> st.CreateSecret:
        return st.CreateSecret(users, _secret_name(name))

    def drop_secret(self, if_exists: bool, name: Token, users: tuple[str, ...]) -> st.DropSecret:
        return st.DropSecret(users, _secret_name(name), if_exists)

    def drop_password(self, users: tuple[str, ...]) -> st.DropPassword:
        return st.DropPassword(users)

    def show_secrets(self, users: tuple[str, ...] = ()) -> st.ShowSecrets:
        return st.ShowSecrets(users)
