"""Fixtures that provide a test bench for each kind of logical unit."""

import pytest

from tests.conformance.scsi.bench import Bench, make_bench, make_cached_bench, stalled_disk
from tests.conformance.scsi.persistent_reserve import Reservations
from tests.support.fake_disk import FakeDisk


@pytest.fixture
def slow_volume() -> FakeDisk:
    return stalled_disk()


@pytest.fixture
def slow_bench(slow_volume: FakeDisk) -> Bench:
    return make_bench(slow_volume)


@pytest.fixture
def bench() -> Bench:
    return make_bench()


@pytest.fixture
def cached_bench() -> Bench:
    return make_cached_bench()


@pytest.fixture
def removable_bench() -> Bench:
    return make_bench(removable=True)


@pytest.fixture
def write_protected_bench() -> Bench:
    return make_bench(write_protected=True)


@pytest.fixture
def full_bench() -> Bench:
    return make_bench(is_thin=False)


@pytest.fixture
def physical_bench() -> Bench:
    return make_bench(physical_block_length=4096)


@pytest.fixture
def pr(bench: Bench) -> Reservations:
    return Reservations(bench)
