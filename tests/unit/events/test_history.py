"""The event history: recording, persistence, retention, and its behaviour on a failing disk."""

import asyncio
import errno
import json
import logging
import os
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from contextvars import Context
from itertools import count
from pathlib import Path

import pytest

from storage_model.event_marks import EventMarks
from storage_model.process.loop_thread import LoopThread
from target.api.commands.events import MAX_TEXT_LENGTH, Event
from target.events import history
from target.events.history import (
    MAX_EVENTS,
    RECENT_EVENTS,
    EventHistory,
    EventLog,
    get_current_site,
    select_events,
)
from target.testing.harness.waiting import wait_until

log = logging.getLogger("pairvol.pair")
_numbers = count()


def event(text: str, kind: str = "kind") -> Event:
    number = next(_numbers)
    return Event(str(number), float(number), "berlin", "info", "pair", kind, text)


def texts(events: Sequence[Event]) -> list[str]:
    return [each.text.partition(": version")[0] for each in events]


async def close(events: EventLog) -> None:
    events.close()
    await wait_until(lambda: not events.is_writing, what="the last write")


@asynccontextmanager
async def opened(directory: Path | None, site: str = "berlin") -> AsyncIterator[EventHistory]:
    history = EventHistory()
    history.open(directory, site)
    try:
        yield history
    finally:
        await history.close()


async def test_log_lines_are_recorded_whatever_the_log_level_and_survive_a_restart(tmp_path: Path) -> None:
    level = log.level
    async with opened(tmp_path) as history:
        log.info("pair %s: COPY -> PAIR", "db")
        log.debug("a detail")
        logging.getLogger("pairvol.iscsi").warning("a failed login")
    await close(history.local)
    async with opened(tmp_path) as history:
        expected = ["array starting", "pair db: COPY -> PAIR", "array stopped: clean shutdown", "array starting"]
        assert texts(history.local.events) == expected
    assert (log.level, log.handlers) == (level, [])
    assert (tmp_path / "events.jsonl").stat().st_mode & 0o077 == 0


async def test_start_after_a_crash_reports_it_and_skips_damaged_lines(tmp_path: Path) -> None:
    good = event("link to paris is up").as_json()
    lines = json.dumps(good), "[1]", json.dumps(good | {"id": "x", "time": float("inf")}), json.dumps(good)[:30]
    (tmp_path / "events.jsonl").write_text("\n".join(lines))
    async with opened(tmp_path) as history:
        pass
    await close(history.local)
    first, start, _ = EventLog(tmp_path / "events.jsonl").events
    assert first.as_json() == good
    assert start.level == "warning" and "unclean shutdown" in start.text


async def test_arrays_in_one_process_record_only_their_own_lines() -> None:
    both_open = asyncio.Barrier(2)

    async def run(site: str) -> list[str]:
        async with opened(None, site) as history:
            await both_open.wait()
            asyncio.get_running_loop().call_soon(log.info, "at %s", site)
            await both_open.wait()
            await both_open.wait()
            return texts(history.local.events)[1:]

    assert list(await asyncio.gather(run("berlin"), run("paris"))) == [["at berlin"], ["at paris"]]


async def test_event_loop_selects_the_history_of_a_line_without_a_context() -> None:
    async with opened(None, "berlin") as berlin:
        thread = LoopThread("another site")
        paris = EventHistory()
        try:
            Context().run(thread.call, lambda: paris.open(None, "paris"))
            assert Context().run(thread.call, get_current_site) == "paris"
            assert Context().run(get_current_site) == "berlin"

            thread.run(paris.close())
            Context().run(thread.call, lambda: log.info("at paris, after its end"))
        finally:
            thread.stop()
        assert texts(berlin.local.events) == ["array starting"]


async def test_thread_without_a_context_has_no_site_but_is_recorded_for_the_only_array() -> None:
    async with opened(None) as history:
        assert await asyncio.to_thread(get_current_site) == "berlin"
        assert await asyncio.to_thread(Context().run, get_current_site) == ""

        await asyncio.to_thread(Context().run, log.info, "in a worker thread")
        assert texts(history.local.events) == ["array starting", "in a worker thread"]


async def test_marks_are_stored_and_made_printable(tmp_path: Path) -> None:
    async with opened(tmp_path) as history:
        log.info("pair db: up", extra=EventMarks(is_step=True, object_name="db", brief="a\nb"))
    await close(history.local)
    stored = EventLog(tmp_path / "events.jsonl").events[1]
    assert (stored.text, stored.is_step, stored.object_name, stored.brief) == ("pair db: up", True, "db", r"a\nb")


async def test_control_characters_are_escaped_and_long_lines_are_cut() -> None:
    async with opened(None) as history:
        log.info("host %s", "a\nb\x1b[2J" + "c" * 5000)
        text = history.local.events[-1].text
    assert text.startswith(r"host a\nb\x1b[2Jc") and len(text) == MAX_TEXT_LENGTH


async def test_flapping_link_and_refused_clients_do_not_displace_other_events(tmp_path: Path) -> None:
    events = EventLog(tmp_path / "events.jsonl")
    rare = [event("pair db: S-VOL -> P-VOL: takeover", "state"), event("split db by root", "command")]
    flood = [
        each
        for number in range(MAX_EVENTS)
        for each in (
            event(f"pair db: PAIR -> PSUE in epoch {number}", "state"),
            event(f"refused: {''.join(chr(ord('a') + int(digit)) for digit in str(number))}", "refusal"),
        )
    ]
    for each in (*rare, *flood):
        events.add(each)
    await close(events)
    kept = EventLog(tmp_path / "events.jsonl").events
    assert kept == events.events and len(kept) <= MAX_EVENTS
    assert kept[:2] == rare and kept[-RECENT_EVENTS:] == flood[-RECENT_EVENTS:]


async def test_events_wait_in_memory_while_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = []
    append = history._append_to_file

    def fail_three_times(path: Path, events: Sequence[Event]) -> None:
        attempts.append(path)
        if len(attempts) <= 3:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        append(path, events)

    monkeypatch.setattr(history, "_append_to_file", fail_three_times)
    monkeypatch.setattr(history, "RETRY_SECONDS", 0.001)
    events = EventLog(path := tmp_path / "events.jsonl")
    events.add(event("first"))
    await wait_until(lambda: attempts, what="the first attempt")
    events.add(event("second"))
    await wait_until(lambda: texts(EventLog(path).events) == ["first", "second"], what="the retry")
    await close(events)
    assert caplog.text.count("cannot write: No space left on device") == 1


async def test_stalled_disk_blocks_neither_logging_nor_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stalled = threading.Event()
    recovered = threading.Event()

    def stall(path: Path, events: Sequence[Event]) -> None:
        stalled.set()
        recovered.wait()

    monkeypatch.setattr("target.events.history._append_to_file", stall)
    monkeypatch.setattr("target.events.history.CLOSE_TIMEOUT_SECONDS", 0.01)
    try:
        async with opened(tmp_path) as history:
            await wait_until(stalled.is_set, what="the first write")
            log.warning("during the stall")
        assert history.local.is_writing and "during the stall" in texts(history.local.events)
    finally:
        recovered.set()
    await close(history.local)


def test_events_are_selected_by_time_and_by_whole_name() -> None:
    events = [event(text) for text in ("pair db: up", "pair db2: up", "pair my-db: up", "pair log, db: up", "db.")]
    assert select_events(events[::-1], names=["db"]) == [events[0], events[3], events[4]]
    assert select_events(events, since=events[3].time) == events[3:]
    assert select_events(events, names=["berlin"]) == events and not select_events(events, names=["paris"])
