"""The network protocols: from bytes on a socket to typed calls, for stock clients and between nodes.

* `ClientService` serves stock clients of the 0.12 line; it calls the `ClientHandler` that the node implements.
* `PeerServer` and `PeerPool` carry calls and one-way batches between nodes.
* `canonical_zone` and `zone_info` resolve time zones by the names that Java clients use.

All input is validated here (docs/design/rpc.md): the calls that come out are typed and within limits.
"""
