"""The comparison with releases finds planted differences, and its list of intended ones excuses nothing else."""

import math
from dataclasses import replace
from datetime import date
from itertools import product

import pytest

from tests.released.compare.__main__ import PARTS
from tests.released.compare.commands import json_fields
from tests.released.compare.differences import TRUTH, Difference, IntendedChange, intended_changes
from tests.released.compare.file_generator import GeneratedFile, generate_file
from tests.released.compare.file_times import are_ambiguous
from tests.released.compare.file_values import ValueColumn
from tests.released.compare.files import Imported, Verdict, file_differences, judge
from tests.released.compare.outcomes import Outcome, outcome_differences
from tests.released.compare.versions import WORKING_TREE, Version
from tests.released.compare.writes import COMPARED_INTERFACES, VALUES, all_writes, selected_writes, stored_by
from tests.released.test_rolling_upgrade import PREVIOUS_RELEASE
from tests.support.write_interfaces import Point

FILE = GeneratedFile(0, "", [1, 2, 3], [ValueColumn("LNG pump", ["750W", "760W", "n/a"], [750.0, 760.0, None])])
RIGHT = Imported(0, "", [1, 2], {"pump INT32": [750, 760]})
NEGATIVE = replace(RIGHT, columns={"pump INT32": [-750, -760]})
DATE_WARNING = "warning: if that is wrong, use --time-format month-first"
DATE_QUESTION = Imported(1, "use --time-format day-first or month-first", [], {})


@pytest.mark.parametrize(
    ("imported", "verdict"),
    [
        (RIGHT, Verdict.CORRECT),
        (NEGATIVE, Verdict.WRONG),
        (replace(NEGATIVE, output=DATE_WARNING), Verdict.WRONG),
        (replace(NEGATIVE, output="warning: LNG pump is read as a longitude"), Verdict.WRONG),
        (replace(NEGATIVE, exit_code=1), Verdict.WRONG),
        (replace(RIGHT, times=[1, 9]), Verdict.WRONG),
        (replace(RIGHT, times=[2, 1]), Verdict.WRONG),
        (replace(RIGHT, times=[1, 9], output=DATE_WARNING), Verdict.WRONG),
        (replace(RIGHT, columns={}), Verdict.WRONG),
        (replace(RIGHT, columns={"pump TEXT": ["750W", "760W"]}), Verdict.AS_TEXT),
        (replace(RIGHT, output="Traceback"), Verdict.CRASHED),
        (Imported(0, "", [1, 2, 3], {"pump INT32": [750, 760, 0]}), Verdict.WRONG),
        (Imported(0, "", [1], {"pump INT32": [750]}), Verdict.WRONG),
        (Imported(1, "", [1], {"pump INT32": [750]}), Verdict.REFUSED),
        (DATE_QUESTION, Verdict.REFUSED),
    ],
)
def test_an_import_is_judged_by_the_true_values(imported, verdict):
    assert judge(FILE, imported)[0] is verdict


@pytest.mark.parametrize(
    ("candidate", "is_ambiguous", "differs_from"),
    [
        (RIGHT, False, []),
        (NEGATIVE, False, [TRUTH]),
        (DATE_QUESTION, False, ["right"]),
        (DATE_QUESTION, True, []),
        (replace(DATE_QUESTION, output="use --type"), True, ["right"]),
        (replace(RIGHT, times=[1, 9]), True, [TRUTH]),
        (replace(RIGHT, times=[1, 9], output=DATE_WARNING), True, [TRUTH]),
        (replace(RIGHT, columns={"pump DOUBLE": [750.0, 760.0]}), False, ["right"]),
    ],
)
def test_a_file_that_any_release_read_correctly_must_stay_correct(candidate, is_ambiguous, differs_from):
    file = replace(FILE, has_ambiguous_dates=is_ambiguous)
    differences = file_differences(file, candidate, {"right": RIGHT, "wrong": NEGATIVE})
    assert [difference.release for difference in differences] == differs_from


@pytest.mark.parametrize(
    ("days", "date_format", "expected"),
    [
        ("2025-01-05 2025-02-05", "%d/%m/%Y", True),
        ("2025-01-05 2025-02-05", "%d.%m.%Y", False),
        ("2025-01-05 2025-01-13", "%d/%m/%Y", False),
        ("2025-01-05 2025-01-12 2025-02-01", "%d/%m/%Y", False),
        ("2023-06-21 2023-06-21 2024-06-21", "%d.%m.%y", True),
        ("2025-01-01 2025-01-01 2025-02-01", "%d.%m.%Y", False),
        ("2015-10-11 2015-10-11 2016-10-11", "%d-%b-%y", True),
        ("2015-10-11 2015-10-11 2015-11-11", "%d-%b-%y", False),
        ("2015-10-11 2015-10-11 2016-10-11", "%d-%b-%Y", False),
        ("2025-03-03", "%m/%d/%Y", False),
        ("2025-03-15", "%y.%m.%d", True),
        ("2025-03-31", "%d/%m/%y", False),
    ],
)
def test_dates_are_ambiguous_only_if_another_order_is_plausible(days, date_format, expected):
    assert are_ambiguous(list(map(date.fromisoformat, days.split())), date_format) is expected


def test_a_file_depends_only_on_its_seed_and_number():
    assert generate_file(1, 5) == generate_file(1, 5) != generate_file(2, 5)


def test_outcomes_differ_in_status_and_values_but_not_in_wording_or_rounding():
    before = Outcome("rows", [[0.3, 1], [math.nan, None]], "old wording", [1e-9, 0])

    def changes(**candidate):
        return [difference.after for difference in outcome_differences("part", "0.7.0", {"query": before}, candidate)]

    assert changes(query=Outcome("rows", [[0.1 + 0.2, 1], [math.nan, None]]), added=before) == []
    assert changes(query=Outcome("rows", [[0.3001, 1], [math.nan, None]])) == ["rows [0.3001, 1]"]
    assert changes(query=Outcome("rows", [[0.3, True], [0.0, None]])) == ["rows [0.3, True] [0.0, None]"]
    assert changes(query=Outcome("rows", [[0.3, 1]])) == ["rows [0.3, 1]"]
    assert changes(query=Outcome("error 701")) == ["error 701"]
    assert changes() == ["missing"]


def test_json_fields_include_those_of_nested_objects():
    fields = dict(json_fields({"ok": True, "nodes": [{"lag": {"7": 0.5}}]}))
    assert (fields[".ok"], fields[".nodes[].lag.*"]) == ("bool", "number")


def test_an_intended_change_covers_only_what_it_names():
    change = IntendedChange("A reason.", "lenient", r"corr\(", r"(\w+) nan", r"\1 None")
    difference = Difference("lenient", "0.6.0", "SELECT corr(a, 1)", "x nan", "x None")
    assert change.covers(difference)
    others = {"part": "writes", "release": TRUTH, "input": "SELECT a", "before": "y nan", "after": "x None 1"}
    for field, value in others.items():
        assert not change.covers(replace(difference, **{field: value}))
    for field, value in {"reason": "", "input": "", "before": ".*", "after": ".+"}.items():
        with pytest.raises(ValueError, match="the entry"):
            replace(change, **{field: value})


def test_the_list_names_compared_parts():
    assert {change.part for change in intended_changes()} <= set(PARTS)


def test_only_the_outcomes_of_releases_are_cached(tmp_path):
    runs = iter(range(9))
    first, second = "2c960d0c", PREVIOUS_RELEASE
    calls = [(first, "a"), (first, "a"), (first, "b"), (second, "a"), (WORKING_TREE, "a"), (WORKING_TREE, "a")]
    assert [Version(name, tmp_path).cached(inputs, lambda: next(runs)) for name, inputs in calls] == [0, 0, 1, 2, 3, 4]


def test_a_value_goes_through_every_interface_into_every_type() -> None:
    writes = all_writes()
    combinations = {(write.interface, write.column_type) for write in writes if write.point.value == 2**53 + 1}
    assert combinations == set(product(COMPARED_INTERFACES, [None, *VALUES]))
    assert len(set(map(str, writes))) == len({write.point.path for write in writes}) == len(writes)
    assert len(selected_writes(1, 50)) == 50


def test_the_outcome_of_a_write_omits_only_what_the_other_writes_stored() -> None:
    points = [Point("root.tables.w", 1, 1.5, "into_float"), Point("root.tables.w", 2, 1.5, "into_text")]
    header = "rows(time:TIMESTAMP, into_float:FLOAT, into_text:TEXT, into_text__2:DOUBLE)"
    stored = Outcome(header, [[1, 1.5, None, None], [2, None, None, 1.5], [9, None, None, None]])
    assert [str(stored_by(point, points, stored)) for point in points] == [
        "rows(time:TIMESTAMP, v:FLOAT) [1, 1.5] [9, None]",
        "rows(time:TIMESTAMP, v:TEXT, v__2:DOUBLE) [2, None, 1.5] [9, None, None]",
    ]
