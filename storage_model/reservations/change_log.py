"""The log text for a change of the persistent reservations, which names the host that made it and its victims.

The text is derived from the two states, so that both arrays log the same although only one has received the command.
"""

from collections.abc import Callable, Iterable

from storage_model.event_marks import STEP, EventMarks
from storage_model.nexus import ITNexus, shorten_name
from storage_model.reservations.persistent import PersistentReservation


def describe_update(
    object_type: str, name: str, old: PersistentReservation, new: PersistentReservation, requester: ITNexus | None
) -> tuple[str, EventMarks]:
    """Return the log text without its object, and its marks.

    ``requester`` is None if this array catches up with changes that it has missed. Those have had their events, and so
    has an administrator's command.
    """
    if requester is None or not requester.initiator_name or not (action := _describe(old, new, requester, str)):
        return f"the reservations are now: {new}", STEP

    text = f"{action}, through ISID {requester.isid.hex()}; the reservations are now: {new}"
    brief = _describe(old, new, requester, shorten_name)
    return text, EventMarks(object_type=object_type, object_name=name, brief=brief)


def _describe(
    old: PersistentReservation, new: PersistentReservation, requester: ITNexus, format_name: Callable[[str], str]
) -> str:
    """Return a sentence such as ``node1 preempted node2 (key 0x2)``, or "" if no key and no holder has changed."""

    def list_keys(nexuses: Iterable[ITNexus], state: PersistentReservation) -> str:
        keys = sorted({(format_name(each.initiator_name), state.registrations[each].key) for each in nexuses})
        return ", ".join(f"{host} (key {key:#x})" for host, key in keys)

    host = format_name(requester.initiator_name)
    removed = old.registrations.keys() - new.registrations.keys()
    # With ALL_TG_PT, one initiator port unregisters from several target ports.
    victims = [each for each in removed if each.initiator_port_name != requester.initiator_port_name]
    is_reserved_anew = new.reservation_type and (new.reservation_type, new.holder) != (old.reservation_type, old.holder)

    if victims and not new.registrations:
        return f"{host} cleared all keys: {list_keys(removed, old)}"
    if victims:
        taken = f", and took the reservation ({new.reservation_type})" if is_reserved_anew else ""
        return f"{host} preempted {list_keys(victims, old)}{taken}"
    if is_reserved_anew and new.holder is not None and new.holder != requester:
        return f"{host} moved the reservation to {list_keys([new.holder], new)}"
    if is_reserved_anew:
        return f"{host} took the reservation ({new.reservation_type})"

    is_released = old.reservation_type is not None and new.reservation_type is None
    if removed:
        key = old.registrations[min(removed)].key
        return f"{host} removed its key {key:#x}" + (", which ended the reservation" if is_released else "")
    if is_released:
        return f"{host} released the reservation"

    added = [each for each, registration in new.registrations.items() if old.registrations.get(each) != registration]
    if others := [each for each in added if each.initiator_name != requester.initiator_name]:
        return f"{host} registered itself and {list_keys(others, new)}"
    return f"{host} registered key {new.registrations[added[0]].key:#x}" if added else ""
