"""Resolves the target of a removal to members of the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from iotdb_cluster.common.addresses import format_host_ports, normalize_host, parse_host_ports
from iotdb_cluster.meta import NodeRecord, command_error
from iotdb_cluster.partition.domains import SCOPES, DomainScope


def members_named(members: Sequence[NodeRecord], target: str) -> list[NodeRecord]:
    """Return the members named by a comma-separated list, sorted by id. Raises CallerError for an unknown item.

    An item is an identifier, `host:port` with any port of a node, `host:meta:data:client`, `host=NAME` or `zone=NAME`.
    """
    named: list[NodeRecord] = []
    for item in map(str.strip, target.split(",")):
        scope = next((scope for scope in SCOPES if item.startswith(f"{scope}=")), None)
        named += _in_domain(members, scope, item.partition("=")[2]) if scope else [_find_member(members, item)]
    return sorted(set(named), key=lambda node: node.id)


def _in_domain(members: Sequence[NodeRecord], scope: DomainScope, name: str) -> list[NodeRecord]:
    nodes = [node for node in members if name and node.domain.name(scope) in (name, normalize_host(name))]
    if not nodes:
        domains = ", ".join(sorted({node.domain.name(scope) for node in members} - {""})) or "none"
        raise command_error(f"{scope} {name!r} is not found in the cluster, whose {scope}s are: {domains}")
    return nodes


def _find_member(members: Sequence[NodeRecord], item: str) -> NodeRecord:
    with suppress(ValueError):  # an identifier is not an address
        host, ports = parse_host_ports(item)
        item = format_host_ports(host, *ports)
    matches = []
    for node in members:
        host, *numbers = node.address
        if item in {str(node.id), node.address.text, *(format_host_ports(host, number) for number in numbers)}:
            matches.append(node)
    if not matches:
        raise command_error(f"node {item} is not found in the cluster")
    if len(matches) > 1:
        candidates = ", ".join(f"{node.id} ({node.address.text})" for node in matches)
        raise command_error(f"{item} matches several members: {candidates}; use the node id")
    return matches[0]
