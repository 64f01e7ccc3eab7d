"""Logs in as root on every port of a node with stock clients, and prints the outcomes as JSON: HOST PASSWORD"""

import base64
import http.client
import json
import subprocess
import sys
from contextlib import closing
from functools import partial

import psycopg
from paho.mqtt import client as mqtt

from tests.support.newest_client import newest_python

ACCEPTED = "accepted"


def thrift(host: str, password: str) -> str:
    code = "import sys; from iotdb.Session import Session; Session(sys.argv[1], 55560, 'root', sys.argv[2]).open()"
    run = subprocess.run([newest_python(), "-c", code, host, password], capture_output=True, text=True, check=False)
    return run.stderr if run.returncode else ACCEPTED


def post(port: int, path: str, body: str, host: str, password: str) -> str:
    login = base64.b64encode(f"root:{password}".encode()).decode()
    with closing(http.client.HTTPConnection(host, port, timeout=30)) as connection:
        connection.request("POST", path, body, {"Authorization": f"Basic {login}", "Content-Type": "application/json"})
        response = connection.getresponse()
        return response.read().decode() if response.status in (401, 403, 404) else ACCEPTED


def postgres(host: str, password: str) -> str:
    try:
        psycopg.connect(host=host, user="root", password=password, dbname="postgres").close()
    except psycopg.OperationalError as error:
        return str(error)
    return ACCEPTED


def mqtt5(host: str, password: str) -> str:
    outcomes: list[str] = []
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=mqtt.MQTTv5)
    client.on_connect = lambda _client, _data, _flags, code, properties: outcomes.append(
        properties.ReasonString if code.is_failure else ACCEPTED
    )
    client.username_pw_set("root", password)
    client.connect(host)
    while not outcomes:
        client.loop()
    return outcomes[0]


PORTS = {
    "thrift": thrift,
    "console": partial(post, 18080, "/console/account", "{}"),
    "rest": partial(post, 18080, "/rest/v2/query", '{"sql": "SHOW VERSION"}'),
    "link": partial(post, 18080, "/link", ""),
    "influx": partial(post, 8086, "/write?db=site", "meters,meter=m1 kw=1.5"),
    "postgres": postgres,
    "mqtt": mqtt5,
}

if __name__ == "__main__":
    print(json.dumps({name: log_in(*sys.argv[1:]) for name, log_in in PORTS.items()}))
