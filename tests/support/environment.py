"""The environment of the programs that tests and benchmarks start."""

import os


def remove_python_variables() -> None:
    """Keep the caller's ``PYTHON*`` settings from all child processes. This interpreter has already read them.

    Users run pairvol without them, and they hide bugs: PYTHONUNBUFFERED a missing flush, PYTHONPATH a missing module.
    """
    for name in list(os.environ):
        if name.startswith("PYTHON") and name != "PYTHON":  # PYTHON selects the interpreter of the shell scripts
            del os.environ[name]
