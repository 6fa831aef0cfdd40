"""Faults that seeds seldom draw one after the other, told to the simulator by hand. Its checkers judge."""

import asyncio

from tests.simulation.stretched import PAIR, StretchedWorld


class WakesBesideAnEmptyWitness(StretchedWorld):
    """B sleeps through the cut, A's going on and the loss of the witness's data: its link seems to be up still."""

    async def misfortunes(self) -> None:
        a, b = self.arrays
        ways = (a.name, b.name), (b.name, a.name)
        assert b.process is not None
        b.process.pause()
        for way in ways:
            self.network.block(*way)
        await asyncio.sleep(8.0)
        assert a.controls[PAIR].replica.is_standalone
        self.etcd.data.clear()
        b.process.lag += 8.0
        b.process.resume()
        await asyncio.sleep(3.0)
        b.kill(power=False)
        b.start(self.loop)
        await asyncio.sleep(8.0)
        assert not b.controls[PAIR].replica.is_standalone
        for way in ways:
            self.network.unblock(*way)


class LosesWrites(StretchedWorld):
    """A flush fails at either array in turn, while many hosts read."""

    async def misfortunes(self) -> None:
        for array in (*self.arrays, *reversed(self.arrays)):
            array.disk.flush_fails = True
            while array.disk.flush_fails or self.whole:  # noqa: ASYNC110 (time is virtual)
                await asyncio.sleep(0.005)
            await self.until_whole("the disk is not copied to")


class PowerFailsInTurn(StretchedWorld):
    """Who has stepped back at its start has asked nobody since: at the next loss it is the S-VOL's array."""

    async def misfortunes(self) -> None:
        for array in self.arrays:
            began = self.loop.time()
            array.kill(power=True)
            await asyncio.sleep(8.0)
            assert self.silence(began) < 4.8, "3.3 s, and one answer of the witness may be late"
            array.start(self.loop)
            await self.until_whole("it is not copied to")
