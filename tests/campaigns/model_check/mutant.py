"""The type of a mutant: patches that replace product functions in this process for the duration of a search."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from tests.campaigns.model_check.scope import Scope
from tests.campaigns.model_check.search import Violation
from tests.support.mutation import mutated

type Patches = list[tuple[Any, str, Any]]

_INTERNAL_ERRORS = ("rest: array ", "shim ")
"""The beginnings of the violations that report an exception in an array or a shim."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug. ``patches`` returns (owner, attribute, replacement) for each replaced function."""

    name: str
    about: str
    scope: Scope
    patches: Callable[[], Patches]
    invariant: str
    """The invariant that must catch the mutant. An internal error never catches it."""

    def is_caught_by(self, violation: Violation) -> bool:
        if violation.invariant.startswith(_INTERNAL_ERRORS):
            return False
        violated, _, _ = violation.invariant.partition(":")
        return violated == self.invariant

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the patches for the duration of the context."""
        with ExitStack() as undo:
            for owner, attribute, replacement in self.patches():
                undo.enter_context(mutated(owner, attribute, replacement))
            yield
