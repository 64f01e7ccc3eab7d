"""The clients, launcher, process measurements and report format that all benchmarks share."""
