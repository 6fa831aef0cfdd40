"""The fixtures. pytest loads this module in every run, so it imports pairvol only when a fixture is used. [IO]"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from pairvol.testing import (
        ActiveActivePair,
        ActiveActivePairFactory,
        ArrayFactory,
        ArrayPair,
        ArrayPairFactory,
        IscsiArray,
    )


def _import_api() -> ModuleType:
    try:
        return import_module("pairvol.testing")
    except ImportError as error:
        raise pytest.fail.Exception(f"pairvol: {error}", pytrace=False) from None


@pytest.fixture
def iscsi_array_factory() -> Iterator[ArrayFactory]:
    """A function that starts an array, with the arguments of :func:`start_array`. All arrays stop after the test.

    Example: ``iscsi_array_factory("1GiB,block=4096", ports=2, chap=("user", "secret123456"))``.
    """
    start_array = _import_api().start_array
    with ExitStack() as arrays:
        yield lambda *arguments, **options: arrays.enter_context(closing(start_array(*arguments, **options)))


@pytest.fixture
def iscsi_array(iscsi_array_factory: ArrayFactory) -> IscsiArray:
    """A running array with one 64 MiB in-memory volume at LUN 0. It stops after the test."""
    return iscsi_array_factory()


@pytest.fixture
def array_pair(tmp_path: Path) -> Iterator[ArrayPair]:
    """Two running sites, each with an array and a shim, that replicate a quorum disk and a data volume."""
    with closing(_import_api().ArrayPair(tmp_path)) as pair:
        yield pair


@pytest.fixture
def array_pair_factory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ArrayPairFactory]:
    """A function that starts two sites, with the keyword arguments of :class:`ArrayPair`. They stop after the test.

    Examples: ``array_pair_factory(witness=True)`` and ``array_pair_factory(fence="data")``.
    """
    start_pair = _import_api().ArrayPair
    with ExitStack() as pairs:
        yield lambda **options: pairs.enter_context(closing(start_pair(tmp_path_factory.mktemp("sites"), **options)))


@pytest.fixture
def active_active_pair(tmp_path: Path) -> Iterator[ActiveActivePair]:
    """Two running sites and a witness, with one active/active volume that survives the loss of either site."""
    with closing(_import_api().ActiveActivePair(tmp_path)) as pair:
        yield pair


@pytest.fixture
def active_active_pair_factory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ActiveActivePairFactory]:
    """A function that starts two sites, with the keyword arguments of :class:`ActiveActivePair`, such as ``trace``."""
    start_pair = _import_api().ActiveActivePair
    with ExitStack() as pairs:
        yield lambda **options: pairs.enter_context(closing(start_pair(tmp_path_factory.mktemp("sites"), **options)))


@pytest.fixture
def witness_url(tmp_path: Path) -> Iterator[str]:
    """The URL of an empty built-in witness without TLS, for ``endpoints`` in ``[witness]`` at both arrays."""
    with _import_api().running_witness(tmp_path / "witness") as url:
        yield url
