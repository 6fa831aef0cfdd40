"""Tests. A package, so that no other distribution's ``tests`` takes its place."""

from tests.support.environment import remove_python_variables

remove_python_variables()  # here, so that it applies to pytest and to every `python -m tests.…`
