"""The type of a mutant: patches that replace product functions in this process for the duration of a search."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from tests.model_check.scope import Scope

Patches = list[tuple[Any, str, Any]]


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug. ``patches`` returns (owner, attribute, replacement) for each replaced function."""

    name: str
    about: str
    scope: Scope
    patches: Callable[[], Patches]
    invariant: str = ""
    """The invariant that must catch the mutant, or "" for any."""

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the patches for the duration of the context."""
        patchers = [patch.object(*where) for where in self.patches()]
        for patcher in patchers:
            patcher.start()
        try:
            yield
        finally:
            for patcher in reversed(patchers):
                patcher.stop()
