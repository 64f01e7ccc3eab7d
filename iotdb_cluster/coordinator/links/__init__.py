"""Replication between clusters: the sender of each link at an edge, and the receiver of each site at a center."""
