"""The histories of attributes, without I/O. See docs/design/attribute-histories.md."""
