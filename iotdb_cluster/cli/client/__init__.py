"""Connections from the command-line tools to a node's client port and nodetool port."""
