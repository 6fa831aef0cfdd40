"""The text that names the host that has changed the persistent reservations."""

from dataclasses import replace

import pytest

from storage_model.nexus import ITNexus
from storage_model.reservations.change_log import describe_update
from storage_model.reservations.persistent import PersistentReservation, Registration, ReservationType
from storage_model.reservations.request import ADMINISTRATOR_NEXUS

ONE, TWO, THREE = (ITNexus(f"iqn.2026-11.org.example:node{number}", bytes(6)) for number in (1, 2, 3))
KIND = ReservationType.WRITE_EXCLUSIVE
KEYS = {ONE: Registration(1), TWO: Registration(2), replace(TWO, target_port=2): Registration(2)}
FREE = PersistentReservation(KEYS)
HELD = PersistentReservation(KEYS, KIND, ONE)


@pytest.mark.parametrize(
    ("old", "sender", "change", "expected"),
    [
        (HELD, ONE, HELD.preempt(ONE, 1, 2, 0, KIND), "node1 preempted node2 (key 0x2)"),
        (
            HELD,
            TWO,
            HELD.preempt(TWO, 2, 1, 0, KIND),
            "node2 preempted node1 (key 0x1), and took the reservation (write exclusive)",
        ),
        (HELD, TWO, HELD.clear(TWO, 2), "node2 cleared all keys: node1 (key 0x1), node2 (key 0x2)"),
        (FREE, ONE, FREE.reserve(ONE, 1, 0, KIND), "node1 took the reservation (write exclusive)"),
        (HELD, ONE, HELD.release(ONE, 1, 0, KIND), "node1 released the reservation"),
        (HELD, ONE, HELD.register(ONE, 1, 0), "node1 removed its key 0x1, which ended the reservation"),
        (HELD, TWO, HELD.register(TWO, 2, 0, ports=(1, 2)), "node2 removed its key 0x2"),
        (HELD, ONE, HELD.register(ONE, 1, 7), "node1 registered key 0x7"),
        (HELD, THREE, HELD.register(THREE, 0, 3), "node3 registered key 0x3"),
        (
            HELD,
            ONE,
            HELD.move(ONE, 1, 3, aptpl=False, unregister=True, named=lambda: [THREE]),
            "node1 moved the reservation to node3 (key 0x3)",
        ),
    ],
)
def test_change_names_its_sender_and_its_victims(old, sender, change, expected):
    text, marks = describe_update("volume", "db", old, change.state, sender)
    assert marks == {"object_type": "volume", "object_name": "db", "brief": expected}
    assert text.startswith(expected.replace("node", "iqn.2026-11.org.example:node"))


@pytest.mark.parametrize("sender", [None, ADMINISTRATOR_NEXUS])
def test_change_that_has_an_event_of_its_own_is_a_step(sender):
    assert describe_update("pair", "db", HELD, PersistentReservation(), sender)[1] == {"is_step": True}
