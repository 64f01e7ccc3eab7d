"""The lag, CPU time and traffic of replication from sites to a center."""
