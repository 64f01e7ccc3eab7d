"""Compares the working tree with released versions on the same generated inputs: `make compare-releases`."""
