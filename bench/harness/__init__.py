"""The clients, generated data, launcher, measurements and report format that benchmarks and tests share."""
