"""Hosts the Raft groups of a node: their drivers, shared log, replicas, membership and calls between nodes."""
