"""``pairvol events`` and ``status -v`` name the hosts that register, preempt, clear and reset."""

import re

import pytest

from storage_model.reservations.persistent import ReservationType

pytestmark = pytest.mark.sample("none")

KIND = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


def test_fencing_names_both_hosts_on_replicated_and_local_volumes(active_active_pair):
    a, b = active_active_pair.a, active_active_pair.b
    a.pairvol("volume", "add", "scratch", "1M", "--local")
    pairs = [(a.host(0, "alder"), b.host(0, "birch")), (a.host(1, "alder"), a.host(1, "cedar"))]
    for victim, survivor in pairs:
        victim.pr_register(1)
        victim.pr_reserve(1, KIND)
        survivor.pr_register(0xB)

    status = a.pairvol("status", "-v").stdout
    assert re.search(rf"(?m)^data +0x1 +iqn\S+:alder +1 +{KIND}\ndata +0xb +iqn\S+:birch +1 +-$", status), status
    assert "2 registered, held by alder" in status and "-> port" not in status, status

    # A host is not told the keys and the I/O of the others.
    pairs[1][0].write(0, bytes(512))
    (nexus,) = (each.nexus for each in a.array.portal.logged_in if each.nexus.initiator_name.endswith(":cedar"))
    units = a.thread.call(lambda: a.array.report(nexus)).units
    assert {each.host for unit in units for each in (*unit.keys, *unit.hosts)} == {nexus.initiator_name}

    for _, survivor in pairs:
        survivor.pr_preempt_and_abort(0xB, 1, KIND)
        survivor.reset()
        survivor.pr_clear(0xB)

    lines = [line[21:].split("info     ") for line in b.pairvol("events").stdout.splitlines()]
    shown = [f"{line[0].strip()}: {line[-1]}" for line in lines]
    assert shown[-6:] == [
        f"a, b: pair data: birch preempted alder (key 0x1), and took the reservation ({KIND})",
        "b: birch reset data (LOGICAL UNIT RESET)",
        "a, b: pair data: birch removed its key 0xb, which ended the reservation",
        f"a: volume scratch: cedar preempted alder (key 0x1), and took the reservation ({KIND})",
        "a: cedar reset scratch (LOGICAL UNIT RESET)",
        "a: volume scratch: cedar removed its key 0xb, which ended the reservation",
    ]
    assert "preempted" in a.pairvol("events", "alder").stdout, "the victim's name finds the event"
