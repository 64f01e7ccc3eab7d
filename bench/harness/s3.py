"""Runs SeaweedFS as an S3 server on loopback."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from bench.harness.processes import FIXED_PORT_BASES, free_offset

BUCKET = "backups"
START_S_MAX = 180
INSTALL_HINT = "SeaweedFS is missing: install conda-forge's seaweedfs, and put `weed` on PATH or name it in WEED"


def weed_program() -> str | None:
    return shutil.which(os.environ.get("WEED", "weed"))


@contextmanager
def s3_server(directory: Path) -> Iterator[Any]:
    """Run a server with an empty `BUCKET`, and yield a client.

    Meanwhile the AWS variables of this process, which new nodes inherit, lead to this server and nowhere else.
    """
    if (program := weed_program()) is None:
        raise FileNotFoundError(INSTALL_HINT)
    port, key, secret = FIXED_PORT_BASES[0] + free_offset(), secrets.token_hex(10), secrets.token_hex(20)
    directory.mkdir(parents=True)
    identity = {"name": "test", "credentials": [{"accessKey": key, "secretKey": secret}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = [program, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    command += ["-master.peers=none", "-volume.max=32", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
    command += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock", "-volume.minFreeSpace=10MiB"]
    for index, service in enumerate(("s3", "master", "volume", "filer")):
        command += [f"-{service}.port={port + 2 * index}", f"-{service}.port.grpc={port + 2 * index + 1}"]
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not (name.startswith("AWS_") or name.lower().endswith("_proxy"))
    }
    variables = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": key,
        "AWS_SECRET_ACCESS_KEY": secret,
        "AWS_EC2_METADATA_DISABLED": "true",
        **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"), os.devnull),
    }
    with (
        patch.dict(os.environ, inherited | variables, clear=True),
        closing(boto3.Session().client("s3", config=Config(retries={"total_max_attempts": 1}))) as client,
        (directory / "log").open("wb") as log,
        subprocess.Popen(command, cwd=directory, env=inherited, stdout=log, stderr=log) as server,
    ):
        try:
            _wait_until_writable(client, server, directory / "log")
            yield client
        finally:
            server.kill()


def _wait_until_writable(client: Any, server: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + START_S_MAX
    while True:
        try:
            if not client.list_buckets().get("Buckets"):
                client.create_bucket(Bucket=BUCKET)
            client.put_object(Bucket=BUCKET, Key="probe", Body=bytes(100_000))
            client.delete_object(Bucket=BUCKET, Key="probe")
            return
        except (BotoCoreError, ClientError) as error:
            if server.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the S3 server did not start:\n{log.read_text()[-3_000:]}") from error
            time.sleep(0.2)


class BucketFiles:
    """The objects of a backup repository, accessed without the server's code."""

    location = f"s3://{BUCKET}/some/prefix"

    def __init__(self, client: Any) -> None:
        self._client = client

    def sizes(self) -> dict[str, int]:
        pages = self._client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET)
        return {item["Key"]: item["Size"] for page in pages for item in page.get("Contents", ())}

    def take(self, key: str) -> bytes:
        """Delete an object and return its content."""
        data = self._client.get_object(Bucket=BUCKET, Key=key)["Body"].read()
        self._client.delete_object(Bucket=BUCKET, Key=key)
        return data
