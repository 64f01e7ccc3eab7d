"""The grace period of expiry in the meta state, compared with direct computations."""

import random
from itertools import product

from iotdb_cluster.meta import TtlRules
from iotdb_cluster.meta.grace import HOLDS_MAX, ExpiryGrace
from iotdb_cluster.meta.ttl_policies import TtlPolicy

HOUR = 3_600_000
DATABASE = "root.db"
DEVICES = [".".join((DATABASE, *nodes)) for depth in range(4) for nodes in product("ab", repeat=depth)]
PATHS = ["root.**", "root.dbx.**", *DEVICES[:7], *(f"{device}.**" for device in DEVICES[:7])]
TTLS = [None, 1, 2, 3]


def random_ttls(rng: random.Random) -> tuple[TtlPolicy, list[float]]:
    """Return a policy, and the TTL that the cluster's rules give each device."""
    rules = TtlRules.load((path, rng.choice(TTLS)) for path in rng.sample(PATHS, rng.randrange(5)))
    ttl_ms = rng.choice(TTLS)
    return TtlPolicy.of(DATABASE, ttl_ms, rules), [rules.of(item, DATABASE, ttl_ms) or float("inf") for item in DEVICES]


def by_device(policy: TtlPolicy) -> list[float]:
    rules = TtlRules.load(policy.rules.items())
    return [rules.of(device, DATABASE, policy.ttl_ms) or float("inf") for device in DEVICES]


def test_policies_combine_device_by_device() -> None:
    rng = random.Random(1)
    for _ in range(500):
        (first, first_ttls), (second, second_ttls) = random_ttls(rng), random_ttls(rng)
        assert by_device(first) == first_ttls
        assert by_device(first.longer(second)) == list(map(max, first_ttls, second_ttls))
        assert by_device(first.shorter(second)) == list(map(min, first_ttls, second_ttls))
        assert first.outlasts(second) is any(own > other for own, other in zip(first_ttls, second_ttls, strict=True))


def test_no_device_is_erased_under_a_shorter_ttl_than_it_had_within_the_grace_period() -> None:
    rng, grace = random.Random(2), ExpiryGrace()
    current, ttls = random_ttls(rng)
    history = [ttls]  # one change per hour
    for hour in range(1, 300):
        before = current
        current, ttls = random_ttls(rng)
        history.append(ttls)
        grace.hold_if_shortened(1, before, current)
        grace.advance(hour, hour * HOUR, HOUR, HOUR, 24 * HOUR)
        grace = ExpiryGrace.load(grace.dump())
        required = map(max, *history[-25:])
        assert all(held >= ttl for held, ttl in zip(by_device(grace.held_policy(1, current)), required, strict=True))
        assert len(grace.holds.get(1, ())) <= HOLDS_MAX
    grace.advance(300, 323 * HOUR, 24 * HOUR, 24 * HOUR, 24 * HOUR)
    assert grace.holds == {}


def test_trusted_time_follows_each_step_after_its_grace_period() -> None:
    rng, grace = random.Random(3), ExpiryGrace()
    offsets = [0]  # of the clock from the running time, by hour
    grace.advance(1, 0, 0, 0, 24 * HOUR)
    for hour in range(1, 400):
        offsets.append(max(0, offsets[-1] + rng.choice((0, 0, 0, 0, 1, 5, -3)) * HOUR))
        offsets[-1] = max(offsets[-1], grace.trusted_ms - (hour - 1) * HOUR)  # no step behind the trusted time
        grace.advance(hour + 1, hour * HOUR + offsets[-1], HOUR, HOUR, 24 * HOUR)
        trusted_offset = grace.trusted_ms - hour * HOUR
        assert min(offsets[-50:]) <= trusted_offset <= min(offsets[-25:])
