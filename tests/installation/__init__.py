"""Tests the installation that the manual recommends against one model; see docs/design/installation-test.md."""
