"""Operators' commands: status, jobs, backup and restore; what a node tells of itself."""
