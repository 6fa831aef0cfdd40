"""One known-bad variant: functions of the product are replaced in this process for as long as a search runs."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from tests.model_check.scope import Scope

Patches = list[tuple[Any, str, Any]]


@dataclass(frozen=True, slots=True)
class Variant:
    """``patches`` makes (owner, attribute, replacement) of each function that is replaced."""

    name: str
    about: str
    scope: Scope
    patches: Callable[[], Patches]

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """The product is broken inside."""
        patchers = [patch.object(*where) for where in self.patches()]
        for patcher in patchers:
            patcher.start()
        try:
            yield
        finally:
            for patcher in reversed(patchers):
                patcher.stop()
