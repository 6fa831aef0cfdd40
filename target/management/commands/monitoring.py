"""The command ``events``, and the task that copies the peer's events. [IO]"""

import asyncio
from contextlib import suppress

from storage_model.errors import UnknownName, UserError, suggest_name
from storage_model.formats import Request
from storage_model.nexus import is_full_name
from storage_model.quoting import shorten
from target.api.commands.events import EVENTS, Cursor, Event, EventsRequest, EventsResult
from target.api.protocol import MAX_REPLY_BYTES, JsonObject
from target.catalog.groups import Groups
from target.events.history import MAX_EVENTS, select_events
from target.management.commands.status_document import report_array
from target.management.execution.context import Context, handles, step

COPY_INTERVAL_SECONDS = 2.0
"""How often an array fetches its peer's new events. If a site is lost, the copy lacks the events of this period."""
_PAGE_EVENTS = 100  # RPC frames bypass the link's scheduler, so they must be small
_EVENT_OVERHEAD_BYTES = 416  # the JSON of an event without its texts


@handles(EVENTS)
async def list_events(context: Context, request: EventsRequest) -> EventsResult:
    """Return the events of both sites, after fetching the peer's latest."""
    config = context.array.config
    history = context.array.history
    notes = []
    if context.array.peer is not None:
        try:
            await copy_peer_events(context)
        except UserError:
            notes.append(f"{config.peer_site_name} is not connected; its events since the last contact are missing")

    after = request.after
    local = history.local.list_after(after.local or "")
    remote = history.peer_copy.list_after(after.peer or "")
    cursor = Cursor(local[-1].id if local else after.local, remote[-1].id if remote else after.peer)

    names = _find_related_names(context.array.volumes.groups, request.name)
    events = select_events([*local, *remote], request.since, names)

    # If the first page is empty, the name may be mistyped. It is not checked if an event before `since` mentions it.
    is_first_page = not (after.local or after.peer)
    if request.name and is_first_page and not events and not select_events([*local, *remote], 0, {request.name}):
        _check_name_exists(context, request.name)

    if omitted := _count_excess(events):
        notes.append(f"the {omitted} oldest events are omitted; give a NAME to select fewer")
    return EventsResult(tuple(events[omitted:]), tuple(notes), cursor)


def _check_name_exists(context: Context, name: str) -> None:
    """Raise UserError unless ``name`` is a volume, pair, group, site or host, which may have events later."""
    config = context.array.config
    known = context.array.volumes.groups.names | {config.site_name}
    known |= set() if context.array.peer is None else {config.peer_site_name}
    if name not in known and not is_full_name(name):
        raise UnknownName(f"no event names {shorten(name)}{suggest_name(name, known)}", name)


def _find_related_names(groups: Groups, name: str) -> set[str]:
    """Return ``name`` and, if it is a volume, a pair or a group, the other names of its volumes."""
    return {name}.union(*(each.names for each in groups.select(name))) if name else set()


def _count_excess(events: list[Event]) -> int:
    """Return the number of oldest events that do not fit into a reply."""
    free_bytes = MAX_REPLY_BYTES
    for index in reversed(range(len(events))):
        event = events[index]
        text = event.text + event.brief + event.object_name + event.subject
        free_bytes -= _EVENT_OVERHEAD_BYTES + len(text) * (2 if text.isascii() else 12)  # with JSON's escapes
        if free_bytes < 0:
            return index + 1
    return 0


async def keep_peer_events(context: Context) -> None:
    """Keep the copy of the peer's events up to date, until cancelled."""
    while True:
        await asyncio.sleep(COPY_INTERVAL_SECONDS)
        with suppress(UserError):
            await copy_peer_events(context)


async def copy_peer_events(context: Context) -> None:
    """Fetch the events that the copy lacks. Raises UserError if the peer does not respond."""
    copy = context.array.history.peer_copy
    for _ in range(MAX_EVENTS // _PAGE_EVENTS + 1):
        events = await context.peer.run(read_events, _PageRequest(copy.cursor))
        for event in events:
            copy.add(event)
        if len(events) < _PAGE_EVENTS:
            return


class _PageRequest(Request, frozen=True):
    after: str | None


@step("events.read", is_read_only=True)
async def read_events(context: Context, request: _PageRequest) -> list[Event]:
    """Return the next page of this array's events after the one with the ID ``after``."""
    return context.array.history.local.list_after(request.after or "")[:_PAGE_EVENTS]


@step("array.read", is_read_only=True)
async def read_report(context: Context, request: Request) -> JsonObject:
    """Return this array's volumes and sessions, for the peer's web UI and its ``status -v``."""
    return {"array": report_array(context.array)}


async def fetch_peer_report(context: Context) -> JsonObject:
    """Return the peer's volumes and sessions. Raises UserError."""
    return await context.peer.run(read_report, Request())
