"""Schema and cluster information: the plans of SHOW and COUNT, and the reads that a schema replica serves."""
