"""`iotdb migrate`: copies a running Apache IoTDB over its client protocol.

`run` has the steps. `inventory` lists the source's series in a `state` file, `schema`, `ttls` and `accounts` create
their parts on the target, and `sync` copies and verifies the points of each of the `batches`.
"""
