"""Splits the URLs of receivers. One that could be read in two ways is refused, and no error quotes any part."""

from __future__ import annotations

import re
from collections.abc import Collection
from urllib.parse import SplitResult, unquote, urlsplit

from iotdb_cluster.runtime.messengers import InvalidUrl

RECIPIENTS_MAX = 50
ESCAPE_ADVICE = "in a login, write : / ? # @ as %3A %2F %3F %23 %40"

_HOST = re.compile(r"[a-z0-9_.-]+|[0-9a-f:.]+")
# Apprise also ends an option at a semicolon, unless an email address follows.
_OPTION_END = re.compile(r"[&?]|;(?![^&?;=@]*@[^&?;=]*(?:[&?;]|$))")


def split_server_url(url: str, form: str) -> SplitResult:
    """Split a URL whose host is a server. `form` is a typical one. Raises InvalidUrl."""
    invalid = InvalidUrl(f"the URL has no valid host and port: write {form}; {ESCAPE_ADVICE}")
    try:
        parts = urlsplit(url, allow_fragments=False)
        port = parts.port
    except ValueError:  # its text quotes the URL
        raise invalid from None
    if not parts.netloc.isascii():
        raise InvalidUrl("the URL is not ASCII: percent-encode other characters, and write a host in its xn-- form")
    if port == 0 or not _HOST.fullmatch(parts.hostname or "") or parts.path[:1] not in ("", "/"):
        raise invalid
    return parts


def address_of(parts: SplitResult, default_port: int | None = None) -> str:
    """Return the host and the port of a URL, as in `[::1]:8080`."""
    address = parts.netloc.rpartition("@")[2].lower().removesuffix(":")
    return address if parts.port or default_port is None else f"{address}:{default_port}"


def options_of(url: str, allowed: Collection[str]) -> dict[str, str]:
    """Return the options of a URL. Raises InvalidUrl if one is not allowed, repeated or empty."""
    scheme, options = url.partition("://")[0].lower(), {}
    for option in filter(None, _OPTION_END.split(url.partition("?")[2])):
        name, _, value = map(unquote, option.partition("="))
        if (name := name.lower()) not in allowed:
            raise InvalidUrl(
                f"the URL has an option that {scheme}:// does not allow here: use only {', '.join(sorted(allowed))}; "
                "in a password or a value, write ? & ; as %3F %26 %3B"
            )
        if name in options:
            raise InvalidUrl(f"the URL repeats the option {name}: write it once, and separate recipients by commas")
        if not value:
            raise InvalidUrl(f"the option {name} of the URL has no value: write one, or remove the option")
        options[name] = value
    return options


def check_recipient_count(count: int) -> None:
    """Raise InvalidUrl if a URL has too many recipients."""
    if count > RECIPIENTS_MAX:
        raise InvalidUrl(f"the URL has {count} recipients: write at most {RECIPIENTS_MAX}, or use a mailing list")
