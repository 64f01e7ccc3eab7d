"""The readers of formats that only earlier releases wrote."""
