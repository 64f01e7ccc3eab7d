"""Slots, time partitions, the ring, the partition table, and plans of membership changes: pure functions over values.

`plan` has the steps of a membership change, `view` the values that they are computed from, `balance` who gets which
slots, `placement` and `domains` which nodes get which replicas, `buckets` which shard a device is in.
"""
