"""The volumes under test, each started on first use, and the measurement of a row on them."""

import os
from contextlib import AsyncExitStack, closing
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import NamedTuple

from scripts.benchmark.builds import THIS_BUILD, Build
from scripts.benchmark.measured_sites import (
    DATA_LUN,
    DISTANT,
    HOST,
    LOOPBACK,
    QUORUM_LUN,
    Hardware,
    MeasuredSites,
    Setup,
    SharedVolume,
)
from scripts.benchmark.programs import Sample, replicating_qemu, tgt
from scripts.benchmark.rows import CACHED_BYTES, ROUND_TRIP_SECONDS, VOLUME_BYTES, Load, Row, Volume
from target.demo.disk import DemoDisk
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import running


class Result(NamedTuple):
    """The medians of a row's rounds. Each ratio is the median of the ratios within each round.

    The figures of QEMU and of the other build are None unless they were measured.
    """

    iops: float
    median_us: float
    p99_us: float
    reference_iops: float
    ratio: float
    qemu_iops: float | None = None
    qemu_ratio: float | None = None
    other_build_iops: float | None = None
    other_build_ratio: float | None = None


class _Server(NamedTuple):
    volume: Volume
    build: Build = THIS_BUILD


class Servers:
    """Servers with their files in the directory of ``setup``. They run until ``stack`` is closed."""

    def __init__(self, setup: Setup, stack: AsyncExitStack) -> None:
        self._setup = setup
        self._programs = setup.programs
        self._replica_files: list[Path] = []
        self._stack = stack
        self._urls: dict[_Server, str] = {}
        self._filled_bytes: dict[_Server, int] = {}

    async def measure(self, row: Row, rounds: int, seconds: float, other_build: Build | None = None) -> Result:
        """Alternate between the row's run and the runs that it is compared with, because a machine's speed drifts."""
        volume = row.run.volume
        load = row.run.load
        runs = {"own": (_Server(volume), load)}
        if other_build is not None:
            runs["other build"] = _Server(volume, other_build), load
        if row.reference is not None:
            runs["reference"] = _Server(row.reference.volume), row.reference.load
        if row.has_qemu:
            runs["QEMU"] = _Server(Volume.QEMU), load
        samples: dict[str, list[Sample]] = {name: [] for name in runs}
        for number in range(rounds):
            for name in reversed(runs) if number % 2 else runs:
                samples[name].append(await self._sample(*runs[name], seconds))
        samples.setdefault("reference", [Sample(load.depth / ROUND_TRIP_SECONDS, 0, 0)] * rounds)

        def compare(name: str) -> tuple[float, float]:
            ratio = median(own.iops / other.iops for own, other in zip(samples["own"], samples[name], strict=True))
            return median(sample.iops for sample in samples[name]), round(ratio, 2)

        iops, median_us, p99_us = (median(values) for values in zip(*samples["own"], strict=True))
        qemu, other = (compare(name) if name in samples else (None, None) for name in ("QEMU", "other build"))
        return Result(iops, median_us, p99_us, *compare("reference"), *qemu, *other)

    async def _sample(self, server: _Server, load: Load, seconds: float) -> Sample:
        """Put the page cache into the state that the load needs, and run the load."""
        url = await self._url(server)
        data_bytes = load.span if load.is_uncached else CACHED_BYTES
        if self._filled_bytes.get(server, 0) < data_bytes:
            await self._programs.sweep(url, data_bytes, is_write=True)
            self._filled_bytes[server] = data_bytes
        self._write_back(evict=load.is_uncached)
        if load.span == CACHED_BYTES:  # some virtual machines evict idle pages within minutes
            await self._programs.sweep(url, CACHED_BYTES, is_write=False)
        return await self._programs.run(url, load, seconds=seconds)

    def _write_back(self, *, evict: bool) -> None:
        """Flush all backing files, so that the writes of one run do not slow down the next."""
        for path in {*self._replica_files, *self._setup.directory.rglob("*.vol")}:
            with path.open("rb") as file:
                os.fsync(file)
                if evict:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    async def _url(self, server: _Server) -> str:
        if server not in self._urls:
            started = await self._start(*server)
            self._urls |= {_Server(volume, server.build): url for volume, url in started.items()}
        return self._urls[server]

    async def _start(self, volume: Volume, build: Build) -> dict[Volume, str]:
        """Start the servers of ``volume``, and return the URLs of all their volumes."""
        directory = self._setup.directory / build.name / volume.name.lower()
        directory.mkdir(parents=True)
        image = directory / "data.vol"
        enter = self._stack.enter_async_context
        match volume:
            case Volume.TGT | Volume.DURABLE_TGT:
                is_durable = volume is Volume.DURABLE_TGT
                return {volume: await enter(tgt(directory, create_sparse(image), is_durable=is_durable))}
            case Volume.QEMU:
                images = create_sparse(image), create_sparse(image.with_stem("copy"))
                return {volume: await enter(replicating_qemu(directory, *images))}
            case Volume.UNREPLICATED | Volume.DURABLE:
                cache = ",write-cache=on" if volume is Volume.UNREPLICATED else ""
                options = "--portal=127.0.0.1:0", f"--volume={VOLUME_BYTES},file={image}{cache}"
                array = await enter(running(build.select(ArrayProgram(directory, *options, name="array"))))
                return {volume: array.urls[0]}
            case Volume.CLUSTER | Volume.CLUSTER_WITHOUT_SHIM:
                return await self._start_cluster(build)
            case Volume.P_VOL | Volume.S_VOL:
                pair = await self._start_pair(build)
                return {Volume.P_VOL: pair.berlin_url, Volume.S_VOL: pair.paris_url}
            case Volume.CACHED_P_VOL:
                return {volume: (await self._start_pair(build, is_cached=True)).berlin_url}
            case Volume.DISTANT_P_VOL | Volume.DISTANT_S_VOL:
                pair = await self._start_pair(build, DISTANT)
                return {Volume.DISTANT_P_VOL: pair.berlin_url, Volume.DISTANT_S_VOL: pair.paris_url}

    async def _start_pair(
        self, build: Build, hardware: Hardware = LOOPBACK, *, is_cached: bool = False
    ) -> SharedVolume:
        """Start two sites with one active/active volume, and return it."""
        sites = await self._start_sites(build, hardware)
        volume = await sites.add_volume("data", VOLUME_BYTES)
        if is_cached:
            await sites.berlin.manage("volume set", name=volume.name, tuning={"write_cache": "on"})
        await self._note_replicas(sites)
        return volume

    async def _start_cluster(self, build: Build) -> dict[Volume, str]:
        """Start two sites with a quorum disk that the host owns, and return both URLs of its data volume."""
        sites = await self._start_sites(build, LOOPBACK)
        await sites.add_cluster(VOLUME_BYTES)
        await self._note_replicas(sites)

        shim = await sites.add_node(HOST, "berlin")
        session = self._stack.enter_context(closing(await shim.connect(HOST)))
        await sites.win(DemoDisk(session, QUORUM_LUN))

        targets = {Volume.CLUSTER: shim, Volume.CLUSTER_WITHOUT_SHIM: sites.berlin}
        return {volume: f"iscsi://127.0.0.1:{each.port}/{each.iqn}/{DATA_LUN}" for volume, each in targets.items()}

    async def _start_sites(self, build: Build, hardware: Hardware) -> MeasuredSites:
        return await self._stack.enter_async_context(MeasuredSites.run(replace(self._setup, build=build), hardware))

    async def _note_replicas(self, sites: MeasuredSites) -> None:
        for site in sites.berlin, sites.paris:
            self._replica_files += (await site.list_files()).values()


def create_sparse(image: Path) -> Path:
    image.touch()
    os.truncate(image, VOLUME_BYTES)
    return image
