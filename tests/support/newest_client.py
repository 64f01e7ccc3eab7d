"""Locates the newest Python client. It has its own environment, because the tests' environment has the 0.12 client."""

from pathlib import Path

ENVIRONMENT = Path(__file__).parents[2] / ".venv-client"


def newest_python() -> str:
    """Return the path of the interpreter that has the newest client."""
    if not (ENVIRONMENT / ".installed").exists():
        raise RuntimeError(f"the newest Python client is not installed in {ENVIRONMENT}: run `make env`")
    return str(ENVIRONMENT / "bin" / "python")
