"""Finds the objects that only the garbage collector can free.

The collector runs after a number of allocations, whatever their size, so a node may keep a large cycle for hours.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable


def cyclic_garbage(work: Callable[[], None]) -> Counter[str]:
    """Count by class the server's objects that `work` leaves to the garbage collector."""
    gc.collect()
    gc.freeze()  # what earlier tests have left may become garbage only now
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        work()
        gc.collect()
        classes = map(type, gc.garbage)
        return Counter(kind.__qualname__ for kind in classes if kind.__module__.startswith("iotdb_cluster."))
    finally:
        gc.set_debug(0)
        gc.unfreeze()
        gc.garbage.clear()
