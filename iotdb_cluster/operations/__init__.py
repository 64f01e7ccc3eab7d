"""Commands for operators: status, metrics and diagnostics."""
