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
from target.api.commands.events import EVENTS, EventsRequest, EventsResult
from target.catalog.periods import parse_interval
from target.command_line.client import array_command, print_result
from target.command_line.connection import SiteRule
from target.runtime.output.blocks import BAD, WARNING, Block, Paragraph, Styled

_FOLLOW_SECONDS = 1.0
_LEVEL_STYLES = {"warning": WARNING, "error": BAD}


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name", nargs="?", metavar="NAME", help="only the events of this volume, pair, group, site or host"
    )
    parser.add_argument("--since", metavar="TIME", help="an age such as 5min or 7d, or a date: '2026-11-05 03:00'")
    parser.add_argument("--follow", action="store_true", help="keep printing new events until interrupted")


def parse_since(text: str, now: float) -> int:
    """Return the Unix time of an age or of a local date. Raises UserError."""
    with suppress(UserError):
        return int(now) - parse_interval(text, "--since")
    try:
        return int(datetime.fromisoformat(text).timestamp())
    except (ValueError, OverflowError, OSError):
        raise UserError(f"--since {text}: give an age such as 5min or 7d, or a date such as 2026-11-05") from None


def _build_request(args: argparse.Namespace) -> EventsRequest:
    return EventsRequest(args.name or "", 0 if args.since is None else parse_since(args.since, time.time()))


def _format_events(result: EventsResult) -> Iterator[Block]:
    width = max((len(event.site) for event in result.events), default=0)
    for event in result.events:
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.time))
        label = f"{when}  {event.site:{width}}  {event.level:7}  "
        yield Paragraph(Styled(label, _LEVEL_STYLES.get(event.level, "")), event.text)
    if not result.events:
        yield "no matching events"
    yield from (Paragraph("note: ", note) for note in result.notes)


async def _follow(api: ApiClient, args: argparse.Namespace, result: EventsResult) -> None:
    """With --follow, print the events that come after those of ``result``, until interrupted."""
    request = EventsRequest.from_json(args.request)
    while args.follow:
        await asyncio.sleep(_FOLLOW_SECONDS)
        result = await api.call(EVENTS, replace(request, after=result.cursor))
        if result.events:
            print_result(args, result.as_json(), _format_events(result))


COMMANDS = [
    array_command(
        EVENTS,
        "show the event history of both sites: state changes, faults and commands",
        _format_events,
        _add_arguments,
        _build_request,
        sites=SiteRule.ANY,
        follow=_follow,
    )
]
