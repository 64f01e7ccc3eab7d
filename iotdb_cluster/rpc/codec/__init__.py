"""Framing, the two Thrift protocols, and the IDL files."""
