"""The statements of docs/report-recipes.md run as written, and give the results that it shows."""

from pathlib import Path

from tests.support.recipes import as_shown, examples
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

PAGE = Path(__file__).parents[3] / "docs" / "report-recipes.md"


def test_recipes_give_the_shown_results(trial: Trial):
    sql = SqlSession(trial)
    sql.session.zone = "Europe/Berlin"
    recipes = examples(PAGE.read_text())
    assert len(recipes) == 6
    for statements, shown in recipes:
        *_, rows = map(sql, statements.removesuffix(";").split(";\n"))
        if shown:
            assert as_shown(shown.partition("\n")[0].strip("| ").split(" | "), rows) == shown
