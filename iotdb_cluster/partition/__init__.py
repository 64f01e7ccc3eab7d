"""Slots, time partitions, the ring, the partition table, and plans of membership changes: pure functions over values.

`plan` computes the steps of a membership change from the values in `view`. `balance` assigns slots to groups,
`placement` and `domains` assign replicas to nodes, and `buckets` assigns devices to shards.
"""
