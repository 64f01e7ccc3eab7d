"""MQTT rules: `rule_statements` manages them, and `writer` stores the messages that they match."""
