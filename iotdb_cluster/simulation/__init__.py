"""The simulated world: virtual time, an in-memory network and a disk that forgets, all of it a function of a seed.

`Simulation(seed)` runs whole nodes; `SimulatedDisk` alone serves tests of whatever writes files.
"""
