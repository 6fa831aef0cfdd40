"""The command ``pairvol events``. [IO]"""

import argparse
import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from storage_model.errors import UserError
from target.api.client import ApiClient
from target.api.commands.events import EVENTS, Event, EventsRequest, EventsResult
from target.catalog.periods import parse_interval
from target.command_framework.client import Call, choosing_command, print_result
from target.command_framework.connection import SiteRule
from target.events.summary import LiveSummary, summarize
from target.runtime.output.blocks import BAD, WARNING, Block, Paragraph, Styled
from target.runtime.output.times import TimeForm, format_time

_FOLLOW_SECONDS = 1.0
_LEVEL_STYLES = {"warning": WARNING, "error": BAD}


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name", nargs="?", metavar="NAME", help="only the events of this volume, pair, group, site or host"
    )
    parser.add_argument("--since", metavar="TIME", help="an age such as 5min or 7d, or a date: '2026-11-05 03:00'")
    parser.add_argument("--follow", action="store_true", help="keep printing new events until interrupted")
    parser.add_argument("-v", "--verbose", action="store_true", help="show every event in full, as --json does")


def parse_since(text: str, now: float) -> int:
    """Return the Unix time of an age or of a local date. Raises UserError."""
    with suppress(UserError):
        return int(now) - parse_interval(text, "--since")
    try:
        return int(datetime.fromisoformat(text).timestamp())
    except ValueError, OverflowError, OSError:
        raise UserError(f"--since {text}: give an age such as 5min or 7d, or a date such as 2026-11-05") from None


def _build_request(args: argparse.Namespace) -> EventsRequest:
    return EventsRequest(args.name or "", 0 if args.since is None else parse_since(args.since, time.time()))


def _format_events(result: EventsResult) -> Iterator[Block]:
    width = max((len(event.site) for event in result.events), default=0)
    for event in result.events:
        when = format_time(event.time)
        label = f"{when}  {event.site:{width}}  {event.level:7}  "
        yield Paragraph(Styled(label, _LEVEL_STYLES.get(event.level, "")), event.text + _format_count(event))
    if not result.events:
        yield "no matching events"
    yield from (Paragraph("note: ", note) for note in result.notes)


def _format_count(event: Event) -> str:
    if not event.last_time:
        return ""
    is_same_day = format_time(event.last_time, TimeForm.DATE) == format_time(event.time, TimeForm.DATE)
    until = format_time(event.last_time, TimeForm.CLOCK if is_same_day else TimeForm.FULL)
    return f" ({event.count} times, until {until})"


def _format_summary(result: EventsResult) -> Iterator[Block]:
    lines = tuple(summarize(result.events))
    notes = result.notes
    if result.events and not lines:
        notes += ("only steps of other events match; add -v to see them",)
    return _format_events(replace(result, events=lines, notes=notes))


def _is_summarized(args: argparse.Namespace) -> bool:
    return not (args.verbose or args.json)


async def _follow(api: ApiClient, args: argparse.Namespace, result: EventsResult) -> None:
    """With --follow, print the events that come after those of ``result``, until interrupted."""
    request = EventsRequest.from_json(args.request)
    summary = LiveSummary(summarize(result.events))
    while args.follow:
        await asyncio.sleep(_FOLLOW_SECONDS)
        result = await api.call(EVENTS, replace(request, after=result.cursor))
        if _is_summarized(args):
            result = replace(result, events=tuple(summary.add(result.events)))
        if result.events:
            print_result(args, result.as_json(), _format_events(result))


def _choose_call(args: argparse.Namespace) -> Call[EventsRequest, EventsResult]:
    format_result = _format_summary if _is_summarized(args) else _format_events
    return Call(EVENTS, format_result, _build_request, follow=_follow)


COMMANDS = [
    choosing_command(
        EVENTS.name,
        "show the event history of both sites: state changes, faults and commands",
        _choose_call,
        _add_arguments,
        is_read_only=True,
        sites=SiteRule.ANY,
    )
]
