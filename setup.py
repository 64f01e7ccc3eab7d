"""Build settings that pyproject.toml cannot express: the Thrift IDL package, and a readme without relative links."""

import re
from pathlib import Path

from setuptools import find_namespace_packages, setup

README = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
README = re.sub(r"!\[[^\]]*\]\([^)]*\)\n+", "", README)  # pictures

IDL_PACKAGE = "iotdb_cluster.thrift"
PACKAGES = find_namespace_packages(
    include=["iotdb_cluster*"],
    exclude=["iotdb_cluster.simulation*", "*.__pycache__"],  # `make sim` runs in a checkout
)

setup(
    packages=[*PACKAGES, IDL_PACKAGE],
    package_dir={IDL_PACKAGE: "thrift"},
    long_description=re.sub(r"\[([^\]]+)\]\((?!https?://)[^)]+\)", r"\1", README),
    long_description_content_type="text/markdown",
)
