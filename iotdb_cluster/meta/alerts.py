"""The catalog's rules for the state of alerts. See docs/design/alerts.md."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import structs

from iotdb_cluster.auth.tag_conditions import TagCondition, TagTest, split
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import AlertRule, Delivery, DeviceTests, Exemption
from iotdb_cluster.tables.errors import semantic_error

EXEMPTIONS_MAX = 1_000  # per alert
EXEMPTED_VALUES_MAX = 30_000  # in their conditions


def replace_rule(old: AlertRule, new: AlertRule) -> AlertRule:
    """Return a new definition with the state of the old one. An added receiver gets only later events."""
    newest = max((delivery.number for delivery in old.deliveries), default=0)
    earlier = {delivery.receiver: delivery for delivery in old.deliveries}
    deliveries = tuple(earlier.get(item.receiver, structs.replace(item, number=newest)) for item in new.deliveries)
    return structs.replace(new.with_deliveries(deliveries), exemptions=old.exemptions, is_paused=old.is_paused)


def with_receiver(rule: AlertRule, receiver: str, is_notified: bool) -> AlertRule:
    """Return a rule with or without a receiver."""
    others = tuple(delivery for delivery in rule.deliveries if delivery.receiver != receiver)
    added = (Delivery(receiver, lacks_open=True),) if is_notified else ()
    return replace_rule(rule, rule.with_deliveries((*others, *added)))


def record_state(rule: AlertRule, revision: int, change: changes.AlertStateChange) -> AlertRule:
    """Return a rule after a change of its state. `revision` is that of its definition. Raises CallerError."""
    match change:
        case changes.RecordFill():
            return structs.replace(rule, is_filled=rule.is_filled or change.revision == revision)
        case changes.RecordDelivery(delivery=new):
            deliveries = (_recorded(old, new) if old.receiver == new.receiver else old for old in rule.deliveries)
            return rule.with_deliveries(tuple(deliveries))
        case changes.ExemptDevices(exemption=added, keeps_mutes=True):
            return _with_exemptions(rule, _extended(rule.exemptions, added), added.start)
        case changes.ExemptDevices(exemption=added):
            kept = (old for old in rule.exemptions if old.is_retirement or not _is_replaced(old, added))
            return _with_exemptions(rule, (*kept, added))
        case changes.ResumeDevices():
            resumed = _with_exemptions(
                rule, _resumed(rule.exemptions, change), change.time if change.keeps_mutes else INT64_MIN
            )
            return structs.replace(resumed, is_paused=rule.is_paused and bool(change.devices))
        case changes.ForgetExemptions():
            return _with_exemptions(rule, (old for old in rule.exemptions if old not in change.exemptions))


def _recorded(old: Delivery, new: Delivery) -> Delivery:
    """Return a delivery after a record, which may be a late one of an earlier leader."""
    return new if new.number >= old.number else structs.replace(old, knows_failure=new.knows_failure)


def _extended(exemptions: Iterable[Exemption], added: Exemption) -> Iterator[Exemption]:
    """Add an exemption. A mute continues a running one of the same devices, and gives it its own end."""
    start = added.start
    for old in exemptions:
        if old.is_retirement or added.is_retirement or old.devices != added.devices or old.end < added.start:
            yield old
        else:
            start = min(start, old.start)
    yield structs.replace(added, start=start)


def _is_replaced(mute: Exemption, added: Exemption) -> bool:
    return mute.end <= added.start or mute.devices == added.devices


def _value_count(exemption: Exemption) -> int:
    return sum(len(values) for _, values in exemption.devices)


def _with_exemptions(rule: AlertRule, exemptions: Iterable[Exemption], now: int = INT64_MIN) -> AlertRule:
    """Return a rule with exemptions. If they are too many, the mutes that ended first before `now` make room."""
    listed = list(exemptions)
    ended = sorted((item for item in listed if not item.is_retirement and item.end <= now), key=lambda item: -item.end)
    value_count = sum(map(_value_count, listed))
    while len(listed) > EXEMPTIONS_MAX or value_count > EXEMPTED_VALUES_MAX:
        if not ended:
            raise semantic_error(
                f"an alert can have {EXEMPTIONS_MAX} mutes and retirements with {EXEMPTED_VALUES_MAX} values: "
                "mark such devices with an attribute, and test it in the alert's condition"
            )
        value_count -= _value_count(ended[-1])
        listed.remove(ended.pop())
    return structs.replace(rule, exemptions=tuple(listed))


def _resumed(exemptions: Iterable[Exemption], change: changes.ResumeDevices) -> Iterator[Exemption]:
    """End the exemptions of some devices. Each is kept with its end, because it still applies to earlier times."""
    for exemption in exemptions:
        is_kept = exemption.is_retirement or change.keeps_mutes
        if (is_kept and exemption.end <= change.time) or (exemption.is_retirement and not change.devices):
            yield exemption
            continue
        selected, rest = split(_condition(exemption.devices), _condition(change.devices))
        if rest is not None:
            yield structs.replace(exemption, devices=_tests(rest))
        if selected is not None and is_kept:
            yield structs.replace(exemption, devices=_tests(selected), end=max(change.time, exemption.start + 1))


def _condition(tests: DeviceTests) -> TagCondition:
    return tuple(TagTest(str(position), values) for position, values in tests)


def _tests(condition: TagCondition) -> DeviceTests:
    return tuple(sorted((int(test.tag), test.values) for test in condition))
