"""Deterministic simulation: virtual time, an in-memory network and disks that lose unsynced data, all from one seed.

`Simulation(seed)` runs whole nodes. `SimulatedDisk` can be used on its own to test code that writes files.
"""
