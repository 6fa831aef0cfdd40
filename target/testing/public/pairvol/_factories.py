"""The types of the factory fixtures, with which a type checker or an editor knows their arguments. [IO]"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, Protocol, Unpack

from target.testing.array import IscsiArray
from target.testing.crash_states import CrashState
from target.testing.sites import ActiveActivePair, ArrayPair, TwoSitesOptions


class ArrayFactory(Protocol):
    """The type of the fixture ``iscsi_array_factory``: a function with the arguments of :func:`start_array`."""

    def __call__(
        self,
        volumes: str | Sequence[str] | CrashState = ...,
        access: str | Sequence[str] = ...,
        *,
        ports: int = ...,
        address: str = ...,
        chap: Sequence[str] | None = ...,
        login: Mapping[str, object] | None = ...,
        iqn: str | None = ...,
        state_dir: str | Path | None = ...,
        record: bool = ...,
    ) -> IscsiArray: ...


class ArrayPairFactory(Protocol):
    """The type of the fixture ``array_pair_factory``: a function with the keyword arguments of :class:`ArrayPair`."""

    def __call__(
        self,
        *,
        witness: bool = ...,
        fence: Literal["never", "data", "status", "auto"] | None = ...,
        **options: Unpack[TwoSitesOptions],
    ) -> ArrayPair: ...


class ActiveActivePairFactory(Protocol):
    """The type of the fixture ``active_active_pair_factory``."""

    def __call__(self, **options: Unpack[TwoSitesOptions]) -> ActiveActivePair: ...
