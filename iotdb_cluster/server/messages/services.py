"""The services of Apprise that a receiver may use, and their options.

The administrator of the database is not the administrator of the machine. Apprise also has services that run programs
or use local devices, and options that name local files. Both lists therefore say what is allowed, so that a new release
of Apprise adds nothing unchecked.
"""

from __future__ import annotations

import html
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from iotdb_cluster.runtime.messengers import InvalidUrl
from iotdb_cluster.server.messages import mail
from iotdb_cluster.server.messages.plain_text import (
    unchanged,
    with_backslashes,
    with_entities,
    without_mentions,
    without_tags,
)
from iotdb_cluster.server.messages.urls import ESCAPE_ADVICE, options_of, split_server_url

SMS_CHARS_MAX = 1_600  # of title and text together; Twilio refuses more

_TRUNCATED = {"overflow": "truncate"}  # a service refuses a message that is too long


@dataclass(frozen=True, slots=True, eq=False)
class Service:
    """A network service. `form` is a typical URL, and `options` are the names that its query may have.

    `fixed_options` turn off what Apprise would otherwise guess. `recipient_lists` are attributes of its plugin.
    """

    schemes: tuple[str, ...]
    form: str
    options: str
    has_server: bool = False  # whether the URL's host is a server; otherwise it may be a token
    fixed_options: Mapping[str, str] = field(default_factory=lambda: _TRUNCATED)
    recipient_lists: tuple[str, ...] = ()
    needs_recipient: bool = False
    path_parts_max: int | None = None  # Apprise ignores further ones
    escape_title: Callable[[str], str] = unchanged
    escape_text: Callable[[str], str] = unchanged
    is_verbatim: bool = False  # whether the escaped text has the service's format, so that Apprise must not convert it
    chars_max: int | None = None  # replaces Apprise's limit


SERVICES = (
    Service(
        ("slack",),
        "slack://TOKEN_A/TOKEN_B/TOKEN_C[/CHANNEL]",
        "footer timestamp to token",
        recipient_lists=("channels",),
        needs_recipient=True,
        escape_title=without_mentions,
        escape_text=without_mentions,
    ),
    Service(
        ("tgram",),
        "tgram://BOT_TOKEN/CHAT_ID",
        "preview silent thread to topic",
        fixed_options=_TRUNCATED | {"detect": "no"},
        recipient_lists=("targets",),
        needs_recipient=True,
        escape_title=html.escape,
        escape_text=html.escape,
        is_verbatim=True,  # the plugin's own conversion of a text leaves HTML tags in effect
    ),
    Service(
        ("discord",),
        "discord://WEBHOOK_ID/WEBHOOK_TOKEN",
        "botname flags ping thread tts",
        fixed_options=_TRUNCATED | {"parse": "no"},
        path_parts_max=1,
        escape_title=with_backslashes,
        escape_text=with_backslashes,
    ),
    Service(
        ("ntfy", "ntfys"),
        "ntfys://[USER:PASSWORD@]HOST[:PORT]/TOPIC",
        "auth click email priority to token verify xtags",
        has_server=True,
        fixed_options=_TRUNCATED | {"mode": "private"},  # otherwise a message and its token can go to ntfy.sh
        recipient_lists=("topics",),
        needs_recipient=True,
    ),
    Service(("gotify", "gotifys"), "gotifys://HOST[:PORT]/TOKEN", "priority verify", has_server=True),
    Service(
        ("pover",),
        "pover://USER_KEY@TOKEN[/DEVICE]",
        "expire interval priority sound to url url_title",
        recipient_lists=("devices", "groups"),
    ),
    Service(
        ("mmost", "mmosts"),
        "mmosts://HOST[:PORT]/TOKEN",
        "botname channel channels icon_url mode team to verify",
        recipient_lists=("targets",),
        has_server=True,
        escape_title=with_backslashes,
        escape_text=with_backslashes,
    ),
    Service(
        ("rocket", "rockets"),
        "rockets://USER:PASSWORD@HOST[:PORT]/#CHANNEL",
        "avatar mode to verify webhook",
        recipient_lists=("channels", "rooms", "users"),
        has_server=True,
        escape_title=with_backslashes,
        escape_text=with_backslashes,
        is_verbatim=True,
    ),
    Service(
        ("matrix", "matrixs"),
        "matrixs://TOKEN@HOST[:PORT]/#ROOM",
        "discovery msgtype to token v verify version",
        has_server=True,
        # Encryption needs keys that outlast a message, and the identifier of a newer room names no server.
        fixed_options=_TRUNCATED | {"e2ee": "no", "hsreq": "no"},
        recipient_lists=("rooms",),
        needs_recipient=True,
        escape_title=without_mentions,
        escape_text=without_mentions,
    ),
    Service(
        ("workflow", "workflows"),
        "workflows://HOST[:PORT]/WORKFLOW/SIGNATURE",
        "api-version pa powerautomate route routeid ver wrap",
        path_parts_max=2,
        escape_title=with_backslashes,
        escape_text=with_backslashes,
        is_verbatim=True,
    ),
    Service(
        ("gchat",),
        "gchat://WORKSPACE/KEY/TOKEN",
        "thread",
        path_parts_max=2,
        escape_title=without_tags,
        escape_text=without_tags,
        is_verbatim=True,  # the plugin's own conversion puts backslashes into links
    ),
    Service(
        ("signal", "signals"),
        "signals://HOST[:PORT]/FROM_PHONE/TO_PHONE",
        "batch from to verify",
        has_server=True,
        recipient_lists=("targets",),
    ),
    Service(
        ("twilio",),
        "twilio://ACCOUNT_SID:AUTH_TOKEN@FROM_PHONE/TO_PHONE",
        "apikey from to",
        fixed_options={"overflow": "upstream"},  # Apprise would cut the text after one SMS, but Twilio joins several
        recipient_lists=("targets",),
        needs_recipient=True,
        chars_max=SMS_CHARS_MAX,
    ),
    Service(
        ("pagerduty",),
        "pagerduty://INTEGRATION_KEY@API_KEY[/SOURCE]",
        "class click group region severity",
        path_parts_max=2,
    ),
    Service(
        ("opsgenie",),
        "opsgenie://API_KEY[/TEAM]",
        "entity priority region tags to",
        # Closing needs stored identifiers, so good news would be lost. One request names all responders.
        fixed_options=_TRUNCATED | {"action": "new", "batch": "yes"},
    ),
    Service(
        ("zulip",),
        "zulip://BOT_NAME@ORGANIZATION/TOKEN[/STREAM]",
        "to",
        recipient_lists=("targets",),
        escape_text=with_entities,
    ),
)
_BY_SCHEME = {scheme: service for service in SERVICES for scheme in service.schemes}


def allowed_service(url: str) -> Service:
    """Return the service of a URL. Raises InvalidUrl if the service, an option or the path is not allowed."""
    scheme, separator, rest = url.partition("://")
    service = _BY_SCHEME.get(scheme.lower()) if separator else None
    if service is None:
        schemes = ", ".join(["http", "https", "alertmanager", "alertmanagers", *mail.SCHEMES, *_BY_SCHEME])
        raise InvalidUrl(f"the URL does not start with a supported scheme: write SCHEME://..., with one of {schemes}")

    options = options_of(url, [*service.options.split(), *service.fixed_options])
    if changed := [name for name, value in service.fixed_options.items() if options.get(name, value) != value]:
        raise InvalidUrl(f"the option {changed[0]} cannot be changed: remove it, and write {service.form}")
    path = [part for part in rest.partition("?")[0].split("/")[1:] if part]
    if service.has_server:
        split_server_url(url, service.form)
        if any(re.search(".@", part) for part in path):  # the rest of a login that has a slash
            raise InvalidUrl(f"the URL has an @ after its host: write {service.form}; {ESCAPE_ADVICE}")
    if service.needs_recipient and not (path or "to" in options):
        raise InvalidUrl(f"the URL has no recipient: write {service.form}")
    if service.path_parts_max is not None and len(path) > service.path_parts_max:
        raise InvalidUrl(f"the path of the URL has too many parts: write {service.form}")
    return service
