"""Histories in which an operator undoes statements in any order. See docs/design/installation-test.md."""
