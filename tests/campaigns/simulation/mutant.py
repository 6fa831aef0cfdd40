"""The type of a simulator mutant: its patches, and the invariant or the assertion that must catch it."""

import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any

from tests.campaigns.simulation.features import Features
from tests.campaigns.simulation.invariants import Invariant
from tests.support.mutation import BrokenMutant, mutated

type Method = Callable[..., Any]
type Patch = tuple[Any, str, Callable[[Any], Any]]
"""An owner, its attribute, and a function that turns the original into the faulty version."""

background: list[Awaitable[Any]] = []
"""The tasks that the applied mutant has started, and does not await."""

_PROGRAMMING_ERRORS = (AttributeError, LookupError, NameError, TypeError)


@dataclass(frozen=True)
class Search:
    """A search from seed 0 for a violation of ``invariant``. It runs only seeds whose features are relevant."""

    invariant: Invariant
    is_relevant: Callable[[Features], object] = lambda run: True


@dataclass(frozen=True)
class DirectedTest:
    """The test ``name`` in ``file``, which must fail at the statement that contains ``assertion``."""

    file: str
    name: str
    assertion: str


class Mutant:
    """A deliberate bug, and the check that must catch it."""

    def __init__(self, *patches: Patch, caught_by: Search | DirectedTest) -> None:
        self._patches = patches
        self.caught_by = caught_by

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the patches for the duration of the context.

        Raises BrokenMutant at the end if one has raised a programming error. The product may have handled that
        error, for example by dropping the link, and a check could then fail for the wrong reason.
        """
        errors: list[Exception] = []
        with ExitStack() as undo:
            undo.callback(background.clear)
            for owner, attribute, mutate in self._patches:
                replacement = mutate(getattr(owner, attribute))
                undo.enter_context(mutated(owner, attribute, _record_errors(replacement, errors)))
            yield

        if errors:
            raise BrokenMutant(f"the mutant raised {errors[0]!r}") from errors[0]


def _record_errors(replacement: Any, errors: list[Exception]) -> Any:
    """Return a version of ``replacement`` that appends its programming errors to ``errors``."""
    if not inspect.isfunction(replacement):
        return replacement

    @wraps(replacement)
    def call(*arguments: Any, **named: Any) -> Any:
        try:
            return replacement(*arguments, **named)
        except _PROGRAMMING_ERRORS as error:
            errors.append(error)
            raise

    @wraps(replacement)
    async def call_async(*arguments: Any, **named: Any) -> Any:
        try:
            return await replacement(*arguments, **named)
        except _PROGRAMMING_ERRORS as error:
            errors.append(error)
            raise

    return call_async if inspect.iscoroutinefunction(replacement) else call
