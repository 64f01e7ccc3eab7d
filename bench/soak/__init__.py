"""Long runs that check results, latency and the growth of resource use."""
