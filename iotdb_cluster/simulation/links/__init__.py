"""Two simulated clusters that a link connects, with a model of what the center must have."""
