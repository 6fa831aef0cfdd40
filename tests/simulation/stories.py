"""Scripted fault sequences that random seeds rarely produce. The simulator's checkers apply as usual."""

import asyncio

from tests.simulation.stretched import PAIR, StretchedWorld


class ResumeAfterWitnessDataLoss(StretchedWorld):
    """B is paused during a link loss, A's takeover and the loss of the witness's data; its link still seems up."""

    async def inject_faults(self) -> None:
        a, b = self.arrays
        directions = (a.name, b.name), (b.name, a.name)
        assert b.process is not None
        b.process.pause()
        for direction in directions:
            self.network.block(*direction)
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
        for direction in directions:
            self.network.unblock(*direction)


class LosesWrites(StretchedWorld):
    """A flush fails at each array in turn, while many hosts read."""

    async def inject_faults(self) -> None:
        for array in (*self.arrays, *reversed(self.arrays)):
            array.disk.flush_fails = True
            while array.disk.flush_fails or self.whole:  # noqa: ASYNC110 (time is virtual)
                await asyncio.sleep(0.005)
            await self.wait_until_mirroring("mirroring did not resume after the failed flush")


class PowerFailsInTurn(StretchedWorld):
    """Each array loses power in turn.

    The first self-fences at startup, without a tiebreak, and has the S-VOL when the second fails.
    """

    async def inject_faults(self) -> None:
        for array in self.arrays:
            began = self.loop.time()
            array.kill(power=True)
            await asyncio.sleep(8.0)
            assert self.silence(began) < 4.8, "expected 3.3 s, plus at most one late reply from the witness"
            array.start(self.loop)
            await self.wait_until_mirroring("mirroring did not resume after the power loss")
