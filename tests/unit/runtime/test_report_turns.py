"""Hosts get the event loop between the steps of concurrent reports."""

import asyncio

from target.runtime.report_turns import ReportTurns


async def test_other_work_runs_between_any_two_steps() -> None:
    turns = ReportTurns()
    events = []

    async def report() -> None:
        for _ in range(2):
            await turns.take()
            events.append("R")

    reports = asyncio.gather(*(report() for _ in range(5)))
    while not reports.done():
        events.append("h")
        await asyncio.sleep(0)
    assert events.count("R") == 10 and "RR" not in "".join(events)
