"""Browses the sample database with pgAdmin, through the routes that its web page calls.

    PYTHON pgadmin_browse.py SCRATCH HOST PORT

PYTHON must have `pgadmin4`. The statements that pgAdmin sent are written to SCRATCH/statements.json.
"""

import json
import os
import sys
import time
from pathlib import Path

import psycopg

POLLS_MAX = 300
CHARTS = "session_stats,tps_stats,ti_stats,to_stats,bio_stats"
# The first four keep pgAdmin from contacting or looking for anything but the given server.
SWITCHED_OFF = (
    "UPGRADE_CHECK_ENABLED",
    "AUTO_DISCOVER_SERVERS",
    "LLM_ENABLED",
    "USE_OS_SECRET_STORAGE",
    "MASTER_PASSWORD_REQUIRED",
    "SERVER_MODE",
)


def start_pgadmin(scratch):
    """Return a client of pgAdmin's web application, which runs in this process in desktop mode."""
    settings = dict.fromkeys(SWITCHED_OFF, False) | {"DATA_DIR": str(scratch / "pgadmin")}
    os.environ["CONFIG_DISTRO_FILE_PATH"] = str(scratch / "config_distro.py")
    (scratch / "config_distro.py").write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
    from pgadmin4.pgAdmin4 import app

    assert not any(app.config[name] for name in SWITCHED_OFF)
    app.PGADMIN_INT_KEY = ""
    app.config["WTF_CSRF_ENABLED"] = False
    return app.test_client()


def record_statements(cursor_class, statements):
    execute = cursor_class.execute

    def recording(cursor, query, *arguments, **options):
        statements.append(query.decode() if isinstance(query, bytes) else query)
        return execute(cursor, query, *arguments, **options)

    cursor_class.execute = recording


class Browser:
    """The actions of a user of pgAdmin."""

    def __init__(self, client):
        self._client = client

    def call(self, path, body=None):
        response = self._client.get(path) if body is None else self._client.post(path, json=body)
        assert response.status_code == 200, f"{path}: {response.text}"
        return json.loads(response.text)

    def nodes(self, kind, parent):
        """Expand a collection in the object tree, and return the path of each node by its label."""
        return {
            node["label"]: f"{parent}/{node['_id']}" for node in self.call(f"/browser/{kind}/nodes/{parent}/")["data"]
        }

    def rows(self, tab):
        for _ in range(POLLS_MAX):
            if (data := self.call(f"/sqleditor/poll/{tab}")["data"])["status"] == "Success":
                return data["result"]
            time.sleep(0.1)
        raise TimeoutError(data)


def browse(browser, host, port):
    login = {"host": host, "port": port, "db": "postgres", "username": "root", "password": "root"}
    server_id = browser.call("/browser/server/obj/1/", {"name": "plant", "role": None, "connect_now": True, **login})[
        "node"
    ]["_id"]
    server = f"1/{server_id}"
    browser.call(f"/browser/server/connect/{server}", {"password": "root"})
    browser.call(f"/browser/server/children/{server}")
    for panel in ("dashboard_stats", "activity", "locks", "prepared", "config"):
        browser.call(f"/dashboard/{panel}/{server_id}?chart_names={CHARTS}")
    database = browser.nodes("database", server)["plant"]
    browser.call(f"/browser/database/connect/{database}", {})
    browser.call(f"/browser/database/children/{database}")
    schema = browser.nodes("schema", database)["public"]
    browser.call(f"/browser/schema/children/{schema}")
    tables = browser.nodes("table", schema)
    assert [sorted(tables), *(list(browser.nodes(kind, schema)) for kind in ("view", "mview"))] == [
        ["alarm log", "meters"],
        ["pumps"],
        ["hourly"],
    ]
    browser.call(f"/browser/table/children/{tables['meters']}")
    assert list(browser.nodes("column", tables["meters"]))[:3] == ["time", "site", "meter"]

    browser.call(f"/sqleditor/initialize/viewdata/1/3/table/{database}/{tables['meters'].rpartition('/')[2]}", "")
    browser.call("/sqleditor/view_data/start/1")
    assert sorted(float(row[4]) for row in browser.rows(1)) == [1.5, 2.5, 4.5, 8.5]

    browser.call(f"/sqleditor/initialize/sqleditor/2/{database}", {"dbname": "plant"})
    browser.call("/sqleditor/query_tool/start/2", {"sql": "SELECT site, max(phase) FROM meters GROUP BY 1 ORDER BY 1"})
    assert browser.rows(2) == [["north", 3], ["south", 1]]


def main():
    scratch, host, port = sys.argv[1:]
    statements = []
    for cursor_class in (psycopg.Cursor, psycopg.AsyncCursor):
        record_statements(cursor_class, statements)
    try:
        browse(Browser(start_pgadmin(Path(scratch))), host, int(port))
    finally:
        Path(scratch, "statements.json").write_text(json.dumps(list(dict.fromkeys(statements))))
    print("pgAdmin listed the tables and showed their rows")


if __name__ == "__main__":
    main()
