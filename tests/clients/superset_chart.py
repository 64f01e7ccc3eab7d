"""Adds the sample database to a new Superset instance, and checks the data that its chart API returns.

    python tests/clients/superset_chart.py DIRECTORY HOST PORT

Runs in an environment with requirements/superset.txt, and keeps Superset's files in DIRECTORY.
"""

import os
import secrets
import sys
from pathlib import Path
from typing import Any

START_MS = 1_740_787_200_000
MINUTE_MS = 60_000
DAY_MS = 86_400_000
EACH_ROW = [(0, 1.5), (30 * MINUTE_MS, 2.5), (60 * MINUTE_MS, 4.5)]
# For each time grain, the start of each group relative to START_MS, and its sum of power.
GROUPS = {
    **dict.fromkeys(("PT1S", "PT30S", "PT5M", "PT30M"), EACH_ROW),
    "PT1H": [(0, 4.0), (60 * MINUTE_MS, 4.5)],
    "P1D": [(0, 8.5)],
    "P1W": [(-5 * DAY_MS, 8.5)],
    "P1M": [(0, 8.5)],
    "P3M": [(-59 * DAY_MS, 8.5)],
}


def start_superset(directory: Path) -> Any:
    """Return a test client of a new instance, logged in as its administrator."""
    config = directory / "superset_config.py"
    config.write_text(f"SECRET_KEY = {secrets.token_hex(32)!r}\nWTF_CSRF_ENABLED = False\nLOG_LEVEL = 'ERROR'\n")
    os.environ |= {"SUPERSET_HOME": str(directory), "SUPERSET_CONFIG_PATH": str(config)}
    from superset import appbuilder, db, security_manager
    from superset.app import create_app

    app = create_app()
    with app.app_context():
        from flask_appbuilder import Model

        Model.metadata.create_all(db.engine)
        appbuilder.add_permissions(update_perms=True)
        security_manager.sync_role_definitions()
        security_manager.add_user("admin", "A", "B", "admin@example.com", security_manager.find_role("Admin"), "admin")
        db.session.commit()
    client = app.test_client()
    login = call(client, "security/login", username="admin", password="admin", provider="db")
    client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {login['access_token']}"
    return client


def call(client: Any, path: str, **body: Any) -> Any:
    response = client.post(f"/api/v1/{path}", json=body) if body else client.get(f"/api/v1/{path}")
    assert response.status_code in (200, 201), (path, response.text)
    return response.json


def main(directory: str, host: str, port: str) -> None:
    client = start_superset(Path(directory))
    url = f"postgresql://root:root@{host}:{port}/plant"
    database = call(client, "database/", database_name="plant", sqlalchemy_uri=url)["id"]
    assert "public" in call(client, f"database/{database}/schemas/")["result"]
    tables = call(client, f"database/{database}/tables/?q=(schema_name:public)")["result"]
    assert {"alarm log", "hourly", "meters", "pumps"} == {table["value"] for table in tables}, tables
    assert len(call(client, f"database/{database}/table_metadata/?name=meters&schema=public")["columns"]) == 12
    dataset = call(client, "dataset/", database=database, schema="public", table_name="meters")["id"]
    for grain, expected in GROUPS.items():
        query = {
            "columns": [{"columnType": "BASE_AXIS", "sqlExpression": "time", "label": "time", "timeGrain": grain}],
            "metrics": [{"expressionType": "SIMPLE", "aggregate": "SUM", "column": {"column_name": "power"}}],
            "filters": [
                {"col": "time", "op": "TEMPORAL_RANGE", "val": "2025-02-01 : 2025-04-01"},
                {"col": "site", "op": "IN", "val": ["north"]},
            ],
        }
        (chart,) = call(client, "chart/data", datasource={"id": dataset, "type": "table"}, queries=[query])["result"]
        assert sorted((row["time"] - START_MS, row["SUM(power)"]) for row in chart["data"]) == expected, chart
    rows = call(client, "sqllab/execute/", database_id=database, schema="public", sql="SELECT count(*) FROM meters")
    assert rows["data"] == [{"count": 4}], rows
    print(f"Superset passed with {len(GROUPS)} time grains")


if __name__ == "__main__":
    main(*sys.argv[1:])
