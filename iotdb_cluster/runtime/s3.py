"""Objects in an S3 bucket. The endpoint, region and credentials come from the standard AWS variables and files."""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import count

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError, IncompleteReadError, NoCredentialsError

CONNECT_TIMEOUT_S, READ_TIMEOUT_S, ATTEMPTS_MAX = 10, 30, 5
_HINT = "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL in the environment of every node"


class S3Store:
    """The objects below a prefix of a bucket, by folder and name. All methods block, and raise OSError."""

    def __init__(self, bucket: str, prefix: str) -> None:
        for library in ("boto3", "botocore", "urllib3"):  # their debug messages contain signed headers and tokens
            logging.getLogger(library).setLevel(logging.ERROR)
        self._bucket, self._prefix = bucket, prefix
        config = Config(
            connect_timeout=CONNECT_TIMEOUT_S,
            read_timeout=READ_TIMEOUT_S,
            retries={"mode": "standard", "total_max_attempts": ATTEMPTS_MAX},
        )
        with self._request("", ""):
            self._client = boto3.Session().client("s3", config=config)

    @contextmanager
    def _request(self, folder: str, name: str) -> Iterator[str]:
        """Yield an object's key, and convert errors to OSError. Their texts are dropped: they may quote credentials."""
        key = "/".join(filter(None, (self._prefix, folder, name)))
        url = f"s3://{self._bucket}/{key}"
        try:
            yield key
        except ClientError as error:
            code = error.response.get("Error", {}).get("Code", "an error")
            if code in ("NoSuchKey", "404"):
                raise FileNotFoundError(errno.ENOENT, "No such object", url) from None
            hint = "create the bucket first" if code == "NoSuchBucket" else _HINT
            raise OSError(f"{url}: the server responded with {code}: {hint}") from None
        except NoCredentialsError:
            raise OSError(f"{url}: the node has no S3 credentials: {_HINT}") from None
        except (BotoCoreError, ValueError) as error:
            raise OSError(f"{url}: the request failed with {type(error).__name__}: {_HINT}") from None

    def get(self, folder: str, name: str) -> bytes:
        with self._request(folder, name) as key:
            attempts = count(1)
            while True:
                with closing(self._client.get_object(Bucket=self._bucket, Key=key)["Body"]) as body:
                    try:
                        return bytes(body.read())
                    except (HTTPClientError, IncompleteReadError):  # the library retries only until the body begins
                        if next(attempts) == ATTEMPTS_MAX:
                            raise

    def put(self, folder: str, name: str, data: bytes) -> None:
        with self._request(folder, name) as key:
            self._client.put_object(Bucket=self._bucket, Key=key, Body=data)

    def durable_size(self, folder: str, name: str) -> int | None:
        try:
            with self._request(folder, name) as key:
                return int(self._client.head_object(Bucket=self._bucket, Key=key)["ContentLength"])
        except FileNotFoundError:
            return None

    def names(self, folder: str) -> Iterator[str]:
        with self._request(folder, "") as key:
            for page in self._client.get_paginator("list_objects_v2").paginate(Bucket=self._bucket, Prefix=f"{key}/"):
                yield from (item["Key"][len(key) + 1 :] for item in page.get("Contents", ()))

    def delete(self, folder: str, name: str) -> None:
        with self._request(folder, name) as key:
            self._client.delete_object(Bucket=self._bucket, Key=key)
