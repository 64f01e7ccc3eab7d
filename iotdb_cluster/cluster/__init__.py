"""The parts of a node: the Raft group drivers, the shared write-ahead log, request routing and calls between nodes."""
