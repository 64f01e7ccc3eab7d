"""Resolves the target of a removal to members of the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from iotdb_cluster.common.addresses import place_text, plain_host, read_place
from iotdb_cluster.meta import Node, refused
from iotdb_cluster.partition.domains import SCOPES, Scope


def members_named(members: Sequence[Node], target: str) -> list[Node]:
    """Return the members named by a comma-separated list, sorted by id. Raises CallerError for an unknown item.

    An item is an identifier, `host:port` with any port of a node, `host:meta:data:client`, `host=NAME` or `zone=NAME`.
    """
    named: list[Node] = []
    for item in map(str.strip, target.split(",")):
        scope = next((scope for scope in SCOPES if item.startswith(f"{scope}=")), None)
        named += _in_domain(members, scope, item.partition("=")[2]) if scope else [_single(members, item)]
    return sorted(set(named), key=lambda node: node.id)


def _in_domain(members: Sequence[Node], scope: Scope, name: str) -> list[Node]:
    nodes = [node for node in members if name and node.domain.name(scope) in (name, plain_host(name))]
    if not nodes:
        known = ", ".join(sorted({node.domain.name(scope) for node in members} - {""})) or "none"
        raise refused(f"{scope} {name!r} is not found in the cluster, whose {scope}s are: {known}")
    return nodes


def _single(members: Sequence[Node], item: str) -> Node:
    with suppress(ValueError):  # an identifier is not an address
        host, ports = read_place(item)
        item = place_text(host, *ports)
    matches = []
    for node in members:
        host, *numbers = node.address
        if item in {str(node.id), node.address.text, *(place_text(host, number) for number in numbers)}:
            matches.append(node)
    if not matches:
        raise refused(f"node {item} is not found in the cluster")
    if len(matches) > 1:
        texts = ", ".join(f"{node.id} ({node.address.text})" for node in matches)
        raise refused(f"{item} matches several members: {texts}; use the identifier")
    return matches[0]
