"""Several nodes on one machine: a supervisor runs one process per node and shares its client ports among them."""
