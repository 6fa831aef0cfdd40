"""The write gate, with which a pair change quiesces the writes of a replica."""

import asyncio

from target.replication.replica.write_gate import WriteGate


async def test_close_waits_for_the_write_in_flight() -> None:
    gate = WriteGate()
    await gate.enter()

    closing = asyncio.create_task(gate.close())
    await asyncio.sleep(0)
    assert not closing.done()

    gate.leave()
    await closing
