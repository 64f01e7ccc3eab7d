"""Keeps the histories of attributes up to date. See docs/design/attribute-histories.md."""
