"""Recurring work on the leader of the meta group: its scheduler, and continuous queries."""
