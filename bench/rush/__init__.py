"""The rush benchmark: more requests arrive than the nodes can serve, and their clients time out and retry."""
