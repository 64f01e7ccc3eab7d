"""The dashboard benchmark: small concurrent queries of the newest data, while collectors write."""
