"""Tables in the simulation: `clients` run the workloads of `models` through `sessions`."""
