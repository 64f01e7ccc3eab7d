"""The generators produce every function and form of both dialects, and their statements agree with PostgreSQL."""

import re
from datetime import UTC

import pytest
from sqlglot import exp

from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.parse.parser import Operator, QueryTokenizer, parse
from iotdb_cluster.table_sql.postgres.dialect import POSTGRES_DIALECT
from iotdb_cluster.table_sql.postgres.system.calls import CATALOG_FUNCTIONS
from tests.table_sql.differential import PLAIN_AGGREGATES
from tests.table_sql.postgres.agree import Verdict, reference_server
from tests.table_sql.postgres.generator import generate
from tests.table_sql.postgres.rounds import run_round
from tests.table_sql.typed_expressions import rules_of
from tests.table_sql.typed_model import Session

pytestmark = pytest.mark.slow

SEED = 1
ROUNDS = 4
SAMPLED_STATEMENTS = 20_000
TOKEN = re.compile(r"'[^']*'|[A-Za-z_]\w*\(|(?:IS +|NOT )*[A-Za-z_]+|[^\w\s'(),]+")
DIALECTS = {"table": TABLE_DIALECT, "postgres": POSTGRES_DIALECT}
COMMON_EXCLUSIONS = {"reserved only for a clear refusal": {"TABLE", "TABLESAMPLE"}}
# The forms that are not generated, by the reason.
EXCLUSIONS = {
    "table": {
        "no second implementation is installed; test_binary_functions.py has their published values": {
            "murmur3",
            "spooky_hash_v2_32",
            "spooky_hash_v2_64",
            "xxhash64",
        },
        "only the PostgreSQL port parses these operators": {"@>", "<@", "&&"},
    },
    "postgres": {
        "the result differs between two calls": {"random", "localtime"},
        "they describe the server, which differs from PostgreSQL; see tests/server/postgres": {
            function.name for function in CATALOG_FUNCTIONS if not re.fullmatch(r"format|quote_\w+", function.name)
        },
        "it reads the fields of a system function's result": {"Dot"},
        "the syntax of table sessions": {"ASOF", "FILL METHOD", "QUALIFY", "IgnoreNulls", "RespectNulls"},
    },
}


def registered_forms(dialect):
    return {
        *dialect.functions,
        *dialect.operators,
        *QueryTokenizer.KEYWORDS,
        *(kind.__name__ for kind in dialect.nodes),
    }


def forms_in(dialect, text):
    """Yield the keywords of a statement, and the functions, operators and kinds of syntax nodes of a query."""
    yield from (word for word in QueryTokenizer.KEYWORDS if re.search(rf"(?<![A-Z]){re.escape(word)}(?![A-Z])", text))
    if text.startswith(("SELECT", "WITH")):
        for node in parse(dialect.split(text)).walk():
            yield type(node).__name__
            if isinstance(node, Operator):
                yield node.args["symbol"]
            elif isinstance(node, exp.Anonymous) or (
                isinstance(node, exp.Column) and node.name.startswith(("current_", "local"))
            ):
                yield node.name.lower()


def generated_forms(name):
    forms = set()
    seen = set()
    for number in range(SAMPLED_STATEMENTS):
        text = generate(SEED, number, name, "statement").text
        tokens = {(token, text[0]) for token in TOKEN.findall(text) if not token.startswith("'")}
        if not tokens <= seen:  # parsing all would take too long
            seen |= tokens
            forms.update(forms_in(DIALECTS[name], text))
    if name == "table":  # these have a model in Python
        templates = " ".join(template for rules in rules_of(Session(UTC, 1_000)).values() for template in rules)
        forms.update(re.findall(r"(\w+)\(", templates), PLAIN_AGGREGATES)
    return forms


@pytest.mark.parametrize("name", DIALECTS)
def test_every_form_is_generated_or_excluded_with_a_reason(name):
    excluded = set().union(*COMMON_EXCLUSIONS.values(), *EXCLUSIONS[name].values())
    assert registered_forms(DIALECTS[name]) - generated_forms(name) == excluded


@pytest.fixture(scope="module")
def server():
    with reference_server() as running:
        yield running


@pytest.mark.parametrize("number", range(ROUNDS))
def test_statements_of_two_users_on_a_fresh_node_agree_with_postgres(server, tmp_path, number):
    verdicts = run_round(server, tmp_path, SEED, number)
    assert verdicts[Verdict.DIFFERENT] == 0
    assert verdicts[Verdict.SAME_ROWS] > 0.9 * verdicts.total()
