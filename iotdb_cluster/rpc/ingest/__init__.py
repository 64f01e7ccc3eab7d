"""Decodes the insert calls of Thrift clients into blocks. `decoder` is the entry point."""
