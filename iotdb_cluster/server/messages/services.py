"""The services of Apprise that a receiver may use, and their options.

The administrator of the database is not the administrator of the machine. Apprise also has services that run programs
or use local devices, and options that name local files. Both lists therefore say what is allowed, so that a new release
of Apprise adds nothing unchecked.
"""

from __future__ import annotations

import html
import re
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import unquote

from iotdb_cluster.runtime.messengers import DeliveryError
from iotdb_cluster.server.messages.plain_text import (
    unchanged,
    with_backslashes,
    with_entities,
    without_mentions,
    without_tags,
)

SMS_CHARS_MAX = 1_600  # of title and text together; Twilio refuses more


@dataclass(frozen=True, slots=True)
class Service:
    """A network service. `form` is a typical URL, and `options` are the names that its query may have."""

    schemes: tuple[str, ...]
    form: str
    options: str
    has_server: bool = False  # whether the URL's host is a server; otherwise it may be a token
    fixed_options: str = "overflow=truncate"  # a service refuses a message that is too long
    escape_title: Callable[[str], str] = unchanged
    escape_text: Callable[[str], str] = unchanged
    is_verbatim: bool = False  # whether the escaped text has the service's format, so that Apprise must not convert it
    chars_max: int | None = None  # replaces Apprise's limit


SERVICES = (
    Service(
        ("mailto", "mailtos"),
        "mailtos://[USER:PASSWORD@]HOST[:PORT]?from=ADDRESS&to=ADDRESS",
        "bcc cc format from mode name pass reply smtp to user verify",
        has_server=True,
    ),
    Service(
        ("slack",),
        "slack://TOKEN_A/TOKEN_B/TOKEN_C[/CHANNEL]",
        "footer timestamp to token",
        escape_title=without_mentions,
        escape_text=without_mentions,
    ),
    Service(
        ("tgram",),
        "tgram://BOT_TOKEN/CHAT_ID",
        "preview silent thread to topic",
        escape_title=html.escape,
        escape_text=html.escape,
        is_verbatim=True,  # the plugin's own conversion of a text leaves HTML tags in effect
    ),
    Service(
        ("discord",),
        "discord://WEBHOOK_ID/WEBHOOK_TOKEN",
        "botname flags ping thread tts",
        fixed_options="overflow=truncate&parse=no",
        escape_title=with_backslashes,
        escape_text=with_backslashes,
    ),
    Service(
        ("ntfy", "ntfys"),
        "ntfys://[USER:PASSWORD@]HOST[:PORT]/TOPIC",
        "auth click email mode priority to token verify xtags",
        has_server=True,
    ),
    Service(("gotify", "gotifys"), "gotifys://HOST[:PORT]/TOKEN", "priority verify", has_server=True),
    Service(("pover",), "pover://USER_KEY@TOKEN[/DEVICE]", "expire interval priority sound to url url_title"),
    Service(
        ("mmost", "mmosts"),
        "mmosts://HOST[:PORT]/TOKEN",
        "botname channel channels icon_url mode team to verify",
        has_server=True,
        escape_title=with_backslashes,
        escape_text=with_backslashes,
    ),
    Service(
        ("rocket", "rockets"),
        "rockets://USER:PASSWORD@HOST[:PORT]/#CHANNEL",
        "avatar mode to verify webhook",
        has_server=True,
        escape_title=with_backslashes,
        escape_text=with_backslashes,
        is_verbatim=True,
    ),
    Service(
        ("matrix", "matrixs"),
        "matrixs://TOKEN@HOST[:PORT]/#ROOM",
        "discovery hsreq msgtype to token v verify version",
        has_server=True,
        fixed_options="overflow=truncate&e2ee=no",  # encryption needs keys that outlast a message
        escape_title=without_mentions,
        escape_text=without_mentions,
    ),
    Service(
        ("workflow", "workflows"),
        "workflows://HOST[:PORT]/WORKFLOW/SIGNATURE",
        "api-version pa powerautomate route routeid ver wrap",
        escape_title=with_backslashes,
        escape_text=with_backslashes,
        is_verbatim=True,
    ),
    Service(
        ("gchat",),
        "gchat://WORKSPACE/KEY/TOKEN",
        "thread",
        escape_title=without_tags,
        escape_text=without_tags,
        is_verbatim=True,  # the plugin's own conversion puts backslashes into links
    ),
    Service(
        ("signal", "signals"), "signals://HOST[:PORT]/FROM_PHONE/TO_PHONE", "batch from to verify", has_server=True
    ),
    Service(
        ("twilio",),
        "twilio://ACCOUNT_SID:AUTH_TOKEN@FROM_PHONE/TO_PHONE",
        "apikey from to",
        fixed_options="overflow=upstream",  # Apprise would cut the text after one SMS, but Twilio joins several
        chars_max=SMS_CHARS_MAX,
    ),
    Service(("pagerduty",), "pagerduty://INTEGRATION_KEY@API_KEY[/SOURCE]", "class click group region severity"),
    Service(
        ("opsgenie",),
        "opsgenie://API_KEY[/TEAM]",
        "entity priority region tags to",
        fixed_options="overflow=truncate&action=new",  # closing needs stored identifiers, so good news would be lost
    ),
    Service(("zulip",), "zulip://BOT_NAME@ORGANIZATION/TOKEN[/STREAM]", "to", escape_text=with_entities),
)
# Apprise also ends an option at a semicolon, unless an email address follows.
_OPTION_END = re.compile(r"[&?]|;(?![^&?;=@]*@[^&?;=]*(?:[&?;]|$))")
_BY_SCHEME = {scheme: service for service in SERVICES for scheme in service.schemes}


def allowed_service(url: str) -> Service:
    """Return the service of a URL. Raises DeliveryError if the service or one of the options is not allowed."""
    scheme, separator, rest = url.partition("://")
    service = _BY_SCHEME.get(scheme.lower()) if separator else None
    if service is None:
        schemes = ", ".join(["http", "https", "alertmanager", "alertmanagers", *_BY_SCHEME])
        raise DeliveryError(
            f"the URL does not start with a supported scheme: write SCHEME://..., with one of {schemes}"
        )

    for option in filter(None, _OPTION_END.split(rest.partition("?")[2])):
        name = unquote(option.partition("=")[0]).lower()
        if name not in service.options.split():
            names = ", ".join(service.options.split())
            raise DeliveryError(
                f"the URL has an option that {scheme.lower()}:// does not allow here: use only {names}; "
                "in a password or a value, write ? & ; as %3F %26 %3B"
            )
    return service
