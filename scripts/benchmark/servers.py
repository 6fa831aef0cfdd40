"""The volumes under test, each started on first use, and the measurement of a row on them."""

import os
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from scripts.benchmark.programs import INITIATOR, Programs, Sample, tgt
from scripts.benchmark.rows import CACHED_BYTES, ROUND_TRIP_SECONDS, VOLUME_BYTES, Row, Run, Volume
from scripts.harness.arrays import Array, Shim
from scripts.harness.managed_sites import ManagedSites
from scripts.harness.processes import running
from target.management.setup.site_directory import SiteDirectory


class Result(NamedTuple):
    """The medians of a row's rounds. ``ratio`` is the median of the ratios within each round."""

    iops: float
    median_us: float
    p99_us: float
    reference_iops: float
    ratio: float


class Servers:
    """Servers with their files in ``directory``. They run until ``stack`` is closed."""

    def __init__(self, directory: Path, programs: Programs, stack: AsyncExitStack) -> None:
        self._directory = directory
        self._programs = programs
        self._stack = stack
        self._urls: dict[Volume, str] = {}
        self._filled_bytes: dict[Volume, int] = {}

    async def measure(self, row: Row, rounds: int, seconds: float) -> Result:
        """Alternate between the row's run and its reference, because the speed of a machine drifts."""
        samples, references = [], []
        for _ in range(rounds):
            samples.append(await self._sample(row.run, seconds))
            if row.reference is None:
                references.append(row.run.load.depth / ROUND_TRIP_SECONDS)
            else:
                references.append((await self._sample(row.reference, seconds)).iops)
        ratio = median(sample.iops / reference for sample, reference in zip(samples, references, strict=True))
        iops, median_us, p99_us = (median(values) for values in zip(*samples, strict=True))
        return Result(iops, median_us, p99_us, median(references), round(ratio, 2))

    async def _sample(self, run: Run, seconds: float) -> Sample:
        """Put the page cache into the state that the load needs, and run the load."""
        url, load = await self._url(run.volume), run.load
        data_bytes = load.span if load.is_uncached else CACHED_BYTES
        if self._filled_bytes.get(run.volume, 0) < data_bytes:
            await self._programs.sweep(url, data_bytes, is_write=True)
            self._filled_bytes[run.volume] = data_bytes
        self._write_back(evict=load.is_uncached)
        if load.span == CACHED_BYTES:  # some virtual machines evict idle pages within minutes
            await self._programs.sweep(url, CACHED_BYTES, is_write=False)
        return await self._programs.run(url, load, seconds=seconds)

    def _write_back(self, *, evict: bool) -> None:
        """Flush all backing files, so that the writes of one run do not slow down the next."""
        for path in self._directory.rglob("*.img"):
            with path.open("rb") as file:
                os.fsync(file)
                if evict:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    async def _url(self, volume: Volume) -> str:
        if volume not in self._urls:
            self._urls |= await self._start(volume)
        return self._urls[volume]

    async def _start(self, volume: Volume) -> dict[Volume, str]:
        """Start the servers of ``volume``, and return the URLs of all their volumes."""
        directory = self._directory / volume.name.lower()
        directory.mkdir()
        image = directory / "data.img"
        match volume:
            case Volume.TGT:
                image.touch()
                os.truncate(image, VOLUME_BYTES)
                return {volume: await self._stack.enter_async_context(tgt(directory, image))}
            case Volume.UNREPLICATED:
                options = "--portal=127.0.0.1:0", f"--volume={VOLUME_BYTES},file={image}"
                array = await self._stack.enter_async_context(running(Array(directory, *options, name="array")))
                return {volume: array.urls[0]}
            case Volume.SHIM:
                portal = (await self._url(Volume.UNREPLICATED)).split("/")[2]
                options = "--listen=127.0.0.1:0", f"--array={portal}"
                shim = await self._stack.enter_async_context(running(Shim(directory, *options, name="shim")))
                return {volume: shim.urls[0]}
            case Volume.ACTIVE_PASSIVE:
                return {volume: (await self._start_pair(directory, "--replicated"))[0]}
            case Volume.P_VOL | Volume.S_VOL:
                p_vol, s_vol = await self._start_pair(directory, "--stretched")
                return {Volume.P_VOL: p_vol, Volume.S_VOL: s_vol}
            case Volume.DISTANT_P_VOL | Volume.DISTANT_S_VOL:
                p_vol, s_vol = await self._start_pair(directory, "--stretched", is_distant=True)
                return {Volume.DISTANT_P_VOL: p_vol, Volume.DISTANT_S_VOL: s_vol}

    async def _start_pair(self, directory: Path, kind: str, *, is_distant: bool = False) -> list[str]:
        """Set up two sites and a pair as an operator would. Return the URLs of the P-VOL and the S-VOL."""
        sites = await self._stack.enter_async_context(ManagedSites(directory))
        if is_distant:
            await self._delay_link(sites)
        added = (await sites.berlin.pairctl("volume", "add", "data", str(VOLUME_BYTES), kind, "--json")).json()
        (await sites.berlin.pairctl("host", "add", INITIATOR, "--volume", "data", "--no-chap", "--json")).json()
        urls = {site["site"]: site["urls"][0] for site in added["sites"]}
        return [urls["berlin"], urls["paris"]]

    async def _delay_link(self, sites: ManagedSites) -> None:
        """Put the delaying relay between berlin, which opens the link, and paris."""
        assert sites.paris.options.link_port is not None
        port = await self._stack.enter_async_context(self._programs.delayed(sites.paris.options.link_port))
        await sites.berlin.stop()
        drop_ins = SiteDirectory(sites.berlin.state)
        link = drop_ins.read_all()["link"]
        link["remote_copy"]["peer"] = f"127.0.0.1:{port}"
        drop_ins.write({"link": link})
        await sites.berlin.start()
        await sites.linked()
