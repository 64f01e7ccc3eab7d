"""Direct access to the files of a repository, to measure and to corrupt it without the server's code."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from bench.harness.s3 import BUCKET


class DirectoryFiles:
    name = "directory"

    def __init__(self, directory: Path) -> None:
        self.location = str(directory)

    def sizes(self) -> dict[str, int]:
        return {str(path): path.stat().st_size for path in Path(self.location).rglob("*") if path.is_file()}

    def take(self, key: str) -> bytes:
        """Delete a file and return its content."""
        data = Path(key).read_bytes()
        Path(key).unlink()
        return data

    def put(self, key: str, data: bytes) -> None:
        Path(key).write_bytes(data)


class BucketFiles:
    name = "S3"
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

    def put(self, key: str, data: bytes) -> None:
        self._client.put_object(Bucket=BUCKET, Key=key, Body=data)


RepositoryFiles = DirectoryFiles | BucketFiles
