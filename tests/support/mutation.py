"""The patching that all in-process mutants share. A mutant that cannot be called would fail any test."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch


class BrokenMutant(Exception):
    """A mutant that has an accidental bug besides its deliberate one, usually because the product has changed."""


@contextmanager
def mutated(owner: object, attribute: str, replacement: object) -> Iterator[None]:
    """Replace an attribute for the duration of the context. Raises BrokenMutant if the signatures do not match."""
    original = getattr(owner, attribute)
    if inspect.isfunction(original) and inspect.isfunction(replacement):
        _check_signature(original, replacement)

    with patch.object(owner, attribute, replacement):
        yield


def _check_signature(original: Callable[..., object], replacement: Callable[..., object]) -> None:
    """Check that ``replacement`` accepts the shortest and the longest call of ``original``."""
    parameters = list(_read_signature(original).parameters.values())
    required = [each for each in parameters if each.default is each.empty]

    for passed in (required, parameters):
        positional = [each for each in passed if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
        named = {each.name: each for each in passed if each.kind is each.KEYWORD_ONLY}
        try:
            _read_signature(replacement).bind(*positional, **named)
        except TypeError as error:
            raise BrokenMutant(f"the mutant of {original.__qualname__} has a wrong signature: {error}") from None


def _read_signature(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature, also if an annotation names a class that is imported only for type checking."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
