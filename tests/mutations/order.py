"""Orders the tests of a mutation so that a failure is likely to come early.

Files take turns with growing batches, and each gets time in proportion to how close it is to the mutated file.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath

from tests.mutations.reach import RecordedTest

FIRST_BATCH_S = 0.5
BATCH_SECONDS_MAX = 10
BATCH_OVERHEAD_S = 0.2
SHARED_WORD_WEIGHT = 3  # a factor for each word that the paths of the test and the source have in common
FOCUS_WEIGHT = 10  # added for a test that reaches nothing but the mutated file
# These tests are slow and close to no file, but check much. They get a fixed share of the time.
MODEL_TESTS = ("tests/installation/", "tests/simulation/", "tests/storage/test_model.py")
MODEL_SHARE = 1 / 3

Batch = list[RecordedTest]  # tests of one file, in their recorded order


def order_tests(source_file: str, shares: Mapping[RecordedTest, float]) -> list[Batch]:
    """Divide the result of `Reach.tests_of` into batches, and return the most promising first."""
    files = defaultdict[str, list[RecordedTest]](list)
    for test in shares:
        files[test.file].append(test)
    queues = []
    for file, tests in files.items():
        weight = SHARED_WORD_WEIGHT ** len(_words(file) & _words(source_file))
        weight *= 1 + FOCUS_WEIGHT * max(shares[test] for test in tests)
        queues.append((weight, list(_batches(tests))))

    batches = _interleave(queues)
    models = [batch for batch in batches if batch[0].file.startswith(MODEL_TESTS)]
    others = [batch for batch in batches if not batch[0].file.startswith(MODEL_TESTS)]
    return _interleave([(MODEL_SHARE, models), (1 - MODEL_SHARE, others)])


def _words(file: str) -> set[str]:
    return {
        word.removesuffix("s") for part in PurePosixPath(file).with_suffix("").parts[1:] for word in part.split("_")
    }


def _batches(tests: Sequence[RecordedTest]) -> Iterator[Batch]:
    """Divide a file's tests, cheapest first. Each further case of a function counts as more expensive."""
    function_seconds = Counter[str]()
    costs = {}
    for index, test in sorted(enumerate(tests), key=lambda pair: pair[1].seconds):
        function = test.id.partition("[")[0]
        function_seconds[function] += test.seconds
        costs[index] = test.shared_seconds + function_seconds[function]

    chosen: list[int] = []
    seconds = 0.0
    limit_s = FIRST_BATCH_S
    for index in sorted(costs, key=costs.get):
        # Each batch repeats the setup, so it should last at least as long.
        if chosen and seconds + tests[index].seconds > max(limit_s, tests[chosen[-1]].shared_seconds):
            yield [tests[position] for position in sorted(chosen)]
            chosen = []
            seconds = 0.0
            limit_s = min(2 * limit_s, BATCH_SECONDS_MAX)
        chosen.append(index)
        seconds += tests[index].seconds
    yield [tests[position] for position in sorted(chosen)]


def _interleave(queues: Sequence[tuple[float, list[Batch]]]) -> list[Batch]:
    """Merge queues by weighted fair queuing."""
    finishes = []
    for weight, batches in queues:
        seconds = 0.0
        for batch in batches:
            seconds += BATCH_OVERHEAD_S + max(test.shared_seconds for test in batch)
            seconds += sum(test.seconds for test in batch)
            finishes.append((seconds / weight, batch))
    return [batch for _, batch in sorted(finishes, key=lambda pair: pair[0])]
