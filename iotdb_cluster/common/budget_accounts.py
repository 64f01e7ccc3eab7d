"""The tree of accounts that divides a node's memory. See docs/design/memory.md.

An account reads the counter that its owner keeps anyway, so allocating costs nothing extra and takes no lock. Any
thread may ask what an account is allowed to hold.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator

from iotdb_cluster.common.limits import MIB

UNLIMITED = sys.maxsize
CROWDED_DIVISOR = 4  # an account is crowded if less than a quarter of what it may hold is free
PORT_GUARANTEE_DIVISOR = 32
APPROVED_AHEAD_BYTES = 2 * MIB  # an account grows by this much before it looks at its siblings again


class BudgetAccount:
    """A part of a memory budget, in bytes. Its use is that of its children, or what `measure` returns.

    The limits of the children may add up to more than their parent's. Each child can always use its guarantee, which
    the parent keeps free for it; beyond that it gets what its siblings leave. An account that `is_reclaimable` is
    shrunk on demand, so its siblings treat all but its guarantee as free.
    """

    def __init__(self, name: str, limit: Callable[[], int]) -> None:
        self.name = name
        self.limit = limit
        self.measure: Callable[[], int] = lambda: sum(child.measure() for child in self.children)
        self.is_reclaimable = False
        self.ceiling_bytes = UNLIMITED  # a further limit while the process is large, which the guarantee overrides
        self.children: tuple[BudgetAccount, ...] = ()  # replaced as a whole, because other threads iterate over it
        self._parent: BudgetAccount | None = None
        self._guarantee: Callable[[], int] = limit
        self._approved_bytes = 0

    def add_child(self, name: str, limit: Callable[[], int], guarantee: Callable[[], int]) -> BudgetAccount:
        """Create an account that draws on this one."""
        child = BudgetAccount(name, limit)
        child._parent = self
        child._guarantee = guarantee
        self.children += (child,)
        return child

    def add_port(self, name: str, bytes_max: int) -> BudgetAccount:
        """Create the account for one kind of buffer of a client port."""
        return self.add_child(name, lambda: bytes_max, lambda: self.limit() // PORT_GUARANTEE_DIVISOR)

    def leaves(self) -> Iterator[BudgetAccount]:
        """Yield the accounts without children, whose uses add up to that of this account."""
        if not self.children:
            yield self
        for child in self.children:
            yield from child.leaves()

    @property
    def guaranteed_bytes(self) -> int:
        return min(self.limit(), self._guarantee())

    @property
    def allowed_bytes(self) -> int:
        """The total that this account may hold now, given what the other accounts hold."""
        if self._parent is None:
            return self.limit()
        share = self._claimed_bytes() + self._parent.free_bytes
        return min(self.limit(), max(self._guarantee(), min(share, self.ceiling_bytes)))

    @property
    def free_bytes(self) -> int:
        """The memory that no child holds or is guaranteed. It is negative if the account is overdrawn."""
        return self.allowed_bytes - sum(child._claimed_bytes() for child in self.children)

    def _claimed_bytes(self) -> int:
        guaranteed = self.guaranteed_bytes
        return guaranteed if self.is_reclaimable else max(guaranteed, self.measure())

    def fits(self, total: int) -> bool:
        """Return whether the account may hold `total` bytes now. This is cheap enough for every insert."""
        if total > self.limit():
            return False
        if total <= self._approved_bytes:
            return True
        allowed = self.guaranteed_bytes
        if total > allowed:
            allowed = min(self.allowed_bytes, total + APPROVED_AHEAD_BYTES)
        self._approved_bytes = allowed
        return total <= allowed

    def expire_approvals(self) -> None:
        """Make `fits` look at the siblings again, which may have taken memory that was approved but is unused."""
        self._approved_bytes = 0
        for child in self.children:
            child.expire_approvals()

    def fits_briefly(self, total: int) -> bool:
        """Return whether a burst of `total` bytes is tolerable: it may borrow half of the node's free memory."""
        return self.fits(total) or (total <= self.limit() and total - self.allowed_bytes <= self.borrowable_bytes)

    @property
    def is_crowding(self) -> bool:
        """Whether this account holds more than its guarantee while its parent has little left for the siblings."""
        parent = self._parent
        if parent is None or self.measure() <= self.guaranteed_bytes:
            return False
        return parent.free_bytes < parent.allowed_bytes // CROWDED_DIVISOR

    @property
    def borrowable_bytes(self) -> int:
        """The node's free memory, whatever the limits of this account and its parent. It may be negative."""
        if self._parent is None:
            return self.free_bytes
        return min(self._parent.borrowable_bytes, self.ceiling_bytes - self.measure())


def unlimited_account() -> BudgetAccount:
    """Return a root without a limit, for a component that runs outside a node."""
    return BudgetAccount("node", lambda: UNLIMITED)
