"""Keeps a text literal in chats that interpret every message. Devices choose their tags, and tags are in messages."""

from __future__ import annotations

import re

SENDER_NAME = "IoTDB"

_INVISIBLE = "\N{ZERO WIDTH SPACE}"
_MENTION_OR_EMOJI = re.compile(r"@|:(?=[a-z+-][\w+-]*:)", re.IGNORECASE)
_TAG_START = re.compile(r"<(?=[^<>]*>)(?![ =])")
# An escape would break the link to a chart. These characters of a link can neither hide its target nor mention anyone.
_LINK_OR_MARKUP = re.compile(r"(?P<link>\bhttps?://[\w.:/?#&=%+,-]+)|[\\`*_~\[\]<>|#$&]", re.ASCII)


def unchanged(text: str) -> str:
    """Return the text, for a service that displays it literally or for which Apprise escapes it."""
    return text


def one_line(text: str) -> str:
    """Return a text for a header, which a line break would end, and in which `=?` would begin an encoded word."""
    return " ".join(text.split()).replace("=?", f"={_INVISIBLE}?")


def without_mentions(text: str) -> str:
    """Break mentions such as @all and emoji codes such as :fire: with an invisible character; they have no escape."""
    return _MENTION_OR_EMOJI.sub(rf"\g<0>{_INVISIBLE}", text)


def without_tags(text: str) -> str:
    """Replace the bracket that opens a mention or a labeled link in Google Chat, which has no escapes."""
    return _TAG_START.sub("\N{SINGLE LEFT-POINTING ANGLE QUOTATION MARK}", text)


def with_backslashes(text: str) -> str:
    """Escape Markdown with backslashes, and break mentions."""
    return _LINK_OR_MARKUP.sub(lambda match: match["link"] or f"\\{match[0]}", without_mentions(text))


def with_entities(text: str) -> str:
    """Escape Markdown with character references, for a chat that displays backslashes, and break mentions."""
    return _LINK_OR_MARKUP.sub(lambda match: match["link"] or f"&#{ord(match[0])};", without_mentions(text))
