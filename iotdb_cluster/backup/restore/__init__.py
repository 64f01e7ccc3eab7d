"""Loads a whole backup into a new cluster, or a part of it into a cluster that is in use."""
