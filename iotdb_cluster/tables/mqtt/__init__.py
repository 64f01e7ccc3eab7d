"""Converts MQTT messages to the rows of a table, as their rules describe.

`definitions` validates a rule, `payloads` decodes and flattens a message, `times` and `values` convert its cells,
`layouts` matches its keys with columns, and `rows` combines these steps and packs the rows for storage. `overlaps`
keeps rows from overwriting each other, and `preview` shows the rows of one message.
"""
