"""Evaluates alerts on the leader of the meta group, sends their messages, and executes their statements."""
