"""Pytest fixtures that give each test its own iSCSI target, with fault injection. [IO]

An array runs in a thread of the test process, starts in milliseconds and needs no root. To enable the fixtures, add
``pytest_plugins = ["target.testing"]`` to your ``conftest.py``. This module exports every name that a test needs.

- ``iscsi_array``: an :class:`IscsiArray` with one 64 MiB volume in memory.
- ``iscsi_array_factory``: a function that starts arrays with other volumes, ports, CHAP or login keys.
- ``array_pair``: an :class:`ArrayPair`, two sites with synchronous replication.
- ``stretched_pair``: a :class:`StretchedPair`, two sites with an active/active volume and automatic failover.
- ``witness_url``: the URL of a built-in witness.

Example::

    def test_client_retries_when_busy(iscsi_array):
        busy = iscsi_array.busy(times=2)
        my_client.read(iscsi_array.url, lba=0)
        assert busy.hits == 2

Without the fixtures, use ``with start_array() as array``.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TypeAlias

import pytest

from initiator_shim.initiator.session_errors import CommandTimeout, LoginRefused, SessionError, SessionLost
from initiator_shim.pyscsi_commands import (
    PersistentReserveIn,
    PersistentReserveOut,
    Release6,
    Release10,
    Reserve6,
    Reserve10,
)
from initiator_shim.pyscsi_device import ReservationConflict, ScsiStatusError
from storage_model.errors import UserError
from storage_model.standards.iscsi_codes import LoginStatus
from storage_model.standards.scsi_sense import Sense, SenseKey
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from target.embedded.array import IscsiArray, Port, Snapshot
from target.embedded.device import Device, Reply
from target.embedded.faults import InjectedFault, UnusedFaultWarning
from target.embedded.network import Link, Witness, running_witness
from target.embedded.sites import ArrayPair, Site, StretchedPair
from target.faults.history import RequestRecord
from target.testing.start import start_array

__all__ = [
    "ArrayFactory",
    "ArrayPair",
    "CommandTimeout",
    "Device",
    "InjectedFault",
    "IscsiArray",
    "Link",
    "LoginRefused",
    "LoginStatus",
    "PersistentReserveIn",
    "PersistentReserveOut",
    "Port",
    "Release6",
    "Release10",
    "Reply",
    "RequestRecord",
    "ReservationConflict",
    "Reserve6",
    "Reserve10",
    "ScsiStatus",
    "ScsiStatusError",
    "Sense",
    "SenseKey",
    "SessionError",
    "SessionLost",
    "Site",
    "Snapshot",
    "StretchedPair",
    "TaskFunction",
    "TaskFunctionResponse",
    "UnusedFaultWarning",
    "UserError",
    "Witness",
    "running_witness",
    "start_array",
]


ArrayFactory: TypeAlias = Callable[..., IscsiArray]
"""The type of the ``iscsi_array_factory`` fixture: a function with the signature of :func:`start_array`."""


@pytest.fixture
def iscsi_array_factory() -> Iterator[ArrayFactory]:
    """A function that starts an array, with the arguments of :func:`start_array`. All arrays stop after the test.

    Example: ``iscsi_array_factory("1GiB,block=4096", ports=2, chap=("user", "secret123456"))``.
    """
    with ExitStack() as arrays:
        yield lambda *arguments, **options: arrays.enter_context(closing(start_array(*arguments, **options)))


@pytest.fixture
def iscsi_array(iscsi_array_factory: ArrayFactory) -> IscsiArray:
    """A running array with one 64 MiB in-memory volume at LUN 0. It stops after the test."""
    return iscsi_array_factory()


@pytest.fixture
def array_pair(tmp_path: Path) -> Iterator[ArrayPair]:
    """Two running sites, each with an array and a shim, that replicate a quorum disk and a data volume."""
    with closing(ArrayPair(tmp_path)) as pair:
        yield pair


@pytest.fixture
def stretched_pair(tmp_path: Path) -> Iterator[StretchedPair]:
    """Two running sites and a witness, with one active/active volume that survives the loss of either site."""
    with closing(StretchedPair(tmp_path)) as pair:
        yield pair


@pytest.fixture
def witness_url(tmp_path: Path) -> Iterator[str]:
    """The URL of an empty built-in witness without TLS, for ``endpoints`` in ``[witness]`` at both arrays."""
    with running_witness(tmp_path / "witness") as url:
        yield url
