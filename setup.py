"""Build settings that pyproject.toml cannot express: data outside the package, and a readme without relative links."""

import re
from pathlib import Path

from setuptools import find_namespace_packages, setup

README = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
README = re.sub(r"!\[[^\]]*\]\([^)]*\)\n+", "", README)  # pictures

# The server runs without the manual and the deployment files, so a build context may leave them out.
OPTIONAL_DATA = [name for name in ("docs", "docs/design", "conf", "deploy") if (Path(__file__).parent / name).is_dir()]
DATA_PACKAGES = {f"iotdb_cluster.{name.replace('/', '.')}": name for name in ("thrift", *OPTIONAL_DATA)}
PACKAGES = find_namespace_packages(include=["iotdb_cluster*"], exclude=["*.__pycache__"])

setup(
    packages=[*PACKAGES, *DATA_PACKAGES],
    package_dir=DATA_PACKAGES,
    long_description=re.sub(r"\[([^\]]+)\]\((?!https?://)[^)]+\)", r"\1", README),
    long_description_content_type="text/markdown",
)
