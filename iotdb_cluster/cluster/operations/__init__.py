"""Commands for operators: status, metrics, diagnostics, backup and restore."""
