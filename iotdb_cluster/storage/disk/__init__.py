"""Durable file operations, file names, manifests and the staging directory of slot moves."""
