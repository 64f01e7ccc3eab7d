"""Checks the addresses of a link's center and proxy. No message quotes an address, which may contain a password."""

from __future__ import annotations

import re

from iotdb_cluster.common.addresses import is_loopback

_ADDRESS = re.compile(
    r"(?P<scheme>https?)://(?:(?P<login>[^\s/?#@]++)@)?(?P<host>[a-z0-9_.-]++|\[[0-9a-f:.]++\])"
    r"(?::(?P<port>[0-9]{1,5}))?(?P<path>(?:/[\w.~%/-]*+)?)",
    re.IGNORECASE | re.ASCII,
)
ADDRESS_CHARS_MAX = 1_000


def _split(text: str) -> re.Match[str] | None:
    parts = _ADDRESS.fullmatch(text) if len(text) <= ADDRESS_CHARS_MAX else None
    return parts if parts is not None and 0 < int(parts["port"] or 1) < 65_536 else None


def _center_parts(url: str) -> re.Match[str]:
    if "@" in url:
        raise ValueError("the address of the center cannot contain a login: give it with USER and PASSWORD")
    if (parts := _split(url)) is None:
        raise ValueError("write the address of the center like 'https://center.example.com:18080', without a query")
    return parts


def _proxy_parts(proxy: str) -> re.Match[str]:
    parts = _split(proxy)
    if parts is None or parts["scheme"].lower() != "http" or parts["path"] not in ("", "/"):
        raise ValueError(
            "write the proxy like 'http://proxy.example.com:3128' or 'http://user:password@proxy.example.com:3128', "
            "with special characters of the login percent-encoded"
        )
    return parts


def _normal_form(parts: re.Match[str]) -> str:
    login = f"{parts['login']}@" if parts["login"] else ""
    port = f":{int(parts['port'])}" if parts["port"] else ""
    return f"{parts['scheme'].lower()}://{login}{parts['host'].lower()}{port}{parts['path'].rstrip('/')}"


def center_url(text: str) -> str:
    """Return the address of a center in its normal form. Raises ValueError if it is malformed."""
    return _normal_form(_center_parts(text))


def proxy_url(text: str) -> str:
    """Return the address of a proxy in its normal form. Raises ValueError if it is malformed."""
    return _normal_form(_proxy_parts(text))


def without_password(proxy: str) -> str:
    """Return the address of a proxy without its login."""
    return re.sub(r"(?<=://).*@", "", proxy)


def check_address(url: str, proxy: str | None, *, allows_plain: bool) -> None:
    """Raise ValueError if an address is malformed, or if a link's password would leave this machine in clear text.

    `allows_plain` is the setting `web_plain_passwords`, which permits the latter.
    """
    center = _center_parts(url)
    hops = [center] if proxy is None else [center, _proxy_parts(proxy)]
    if center["scheme"].lower() == "http" and not (allows_plain or all(is_loopback(hop["host"]) for hop in hops)):
        raise ValueError(
            "a link sends its password to other machines only over TLS: use https (or set web_plain_passwords)"
        )
