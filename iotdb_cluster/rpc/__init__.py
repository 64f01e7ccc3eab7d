"""The network protocols, which turn bytes on a socket into typed calls from IoTDB clients and from other nodes.

* `handler` defines `ClientHandler`, the interface that the node implements for all client protocols.
* `codec` has the framing and the Thrift encodings.
* `ingest` decodes insert calls into blocks.
* `clients` has `ClientService`, which serves Apache IoTDB's Thrift clients.
* `peers` has `PeerServer` and `PeerPool`, which carry calls and one-way batches between nodes.
* `zones` resolves time zones by the names that Java clients use.

All input is validated here (docs/design/rpc.md): the calls that come out are typed and within limits.
"""
