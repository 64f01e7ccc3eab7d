"""The server side of MQTT 3.1, 3.1.1 and 5 for clients that only publish. `server.mqtt.listener` listens on the port.

`packets` decodes and encodes packets, `payloads` reads messages in JSON, `ingest` writes those and line protocol
and decides their outcomes, and `connection` runs the protocol, with `pacing`, `pings` and `replays`. `server` has what
the connections share: `sessions` is this node's state of client ids, and `cluster_records` reaches that of the cluster.
Messages under a rule are converted by `tables.mqtt`.
"""
