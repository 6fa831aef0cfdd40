"""Descriptions of events, frames and outcomes for the trace of a violation."""

from collections.abc import Callable
from typing import Any

from initiator_shim.pair_client import PairCommandFailed
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairState
from storage_model.protocol.link_frames import Answer, Frame, FrameStream, FrameType, decode_parts
from storage_model.protocol.pair_cdb import PairControlOut
from storage_model.protocol.pair_status import PairStatus
from storage_model.protocol.proposal_frames import Proposal, decode_request
from storage_model.site_names import SiteNames
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.model_check.array_machine import LINK, Command, Output
from tests.campaigns.model_check.history import READ
from tests.campaigns.model_check.host_machine import Dropped, HostOutput, ReserveResult
from tests.campaigns.model_check.operated_array import HANG_UP, WITNESS_ENTRY

_SITES = "AB"


def decoded(data: bytes) -> Frame:
    (frame,) = FrameStream().receive_data(data)
    return frame


def describe_owner(nexus: ITNexus | None) -> str:
    if nexus is None:
        return "no owner"
    _, number, site = nexus.initiator_name.rsplit("-", 2)
    return f"owner host {int(number) + 1} at {site.upper()}"


def describe_epoch(value: PairEpoch) -> str:
    p_vol = _SITES[value.p_serial != "30095"] if value.p_serial else "nowhere"
    if value.wwid_holder:
        p_vol += f", WWID at {_SITES[value.wwid_holder != '30095']}"
    text = f"epoch {value.epoch}: {value.state.name}, P-VOL at {p_vol}"
    return f"{text}, {describe_owner(value.owner.nexus if value.owner else None)}"


def describe_record(record: PairRecord) -> str:
    text = describe_epoch(record.committed)
    if record.state is not record.committed.state:
        text += f", now {record.state.name}"
    return text + (f"; voted for {describe_epoch(record.prepared)}" if record.prepared is not None else "")


def describe_frame(data: bytes) -> str:
    frame = decoded(data)
    match frame.type:
        case FrameType.PROPOSE:
            return "PROPOSE " + " and ".join(map(describe_epoch, Proposal.decode(frame.payload).epochs.values()))
        case FrameType.PAIR_STATUS:
            decided = PairEpoch.decode(decode_parts(frame.payload, None)[0].decode())
            return f"PAIR STATUS {PairState(frame.length_bytes).name}, {describe_epoch(decided)}"
        case FrameType.REQUEST:
            request, _ = decode_request(frame.payload)
            return f"REQUEST {request.verb.describe(SiteNames())}, expected epoch {request.expected_epoch}"
        case FrameType.STATE:
            return f"STATE {PairState(frame.length_bytes).name} in epoch {frame.epoch}"
        case FrameType.ANSWER:
            detail = bytes(frame.payload).decode() if frame.flags and frame.payload else ""
            return f"ANSWER {Answer(frame.flags).name} {detail}" + (f" epoch {frame.epoch}" if frame.epoch else "")
        case FrameType.WRITE:
            return f"WRITE of {frame.payload[0] if frame.payload else 0} in epoch {frame.epoch}"
    return f"{frame.type.name} in epoch {frame.epoch}"


def describe_outcome(data: bytes) -> str:
    status = data[1]
    sense_length = data[2]
    rest = data[3:]
    if status == ScsiStatus.GOOD and len(rest) > 40:
        pair = PairStatus.decode(rest)
        return f"GOOD: {pair.role.cci_label} in {pair.state.name}, epoch {pair.epoch}, {describe_owner(pair.owner)}"
    if not sense_length:
        return ScsiStatus(status).name.replace("_", " ")
    return f"CHECK CONDITION, {PairCommandFailed(status, decode_sense(rest[:sense_length]))}"


def describe_command(command: Command) -> str:
    if not command.tag or command.what in ("REPORT PAIR STATUS", "WITHDRAW"):
        return command.what
    return f"{command.what}, expected epoch {PairControlOut.decode(command.cdb).expected_epoch}"


def _array(entry: tuple[int, Output]) -> str:
    site, output = entry
    if output.to == LINK:
        return f"array {_SITES[site]} sends {describe_frame(output.data)}"
    if output.to < LINK:
        if output.to == HANG_UP:
            return f"array {_SITES[site]} isolates itself"
        if output.to == WITNESS_ENTRY:
            return f"array {_SITES[site]} sets register {output.what} to {output.data.decode()}"
        *_, kind, name = ("register", *output.what.split("/"))
        if kind == "mark":
            return f"array {_SITES[site]} advances its witness counter to {output.data.decode()}"
        return f"array {_SITES[site]} asks the witness for register {name}"
    whom = f"host {output.to + 1}" if output.to < 90 else "the operator"
    read = output.what == READ and output.data[1] == ScsiStatus.GOOD
    outcome = f"GOOD: {output.data[3]}" if read else describe_outcome(output.data)
    return f"array {_SITES[site]} answers {whom}'s {output.what}: {outcome}"


def _shim(entry: tuple[int, HostOutput]) -> str:
    number, output = entry
    if isinstance(output, Command):
        return f"shim {number + 1} sends {describe_command(output)}"
    if isinstance(output, Dropped):
        return f"shim {number + 1} drops its session and logs in again"
    assert isinstance(output, ReserveResult)
    answer = f"GOOD, epoch {output.epoch}" if output.won else "RESERVATION CONFLICT"
    return f"host {number + 1} gets {answer} ({output.reason})"


def describe_outputs(outputs: list[tuple[str, Any]]) -> list[str]:
    """Describe the outputs of all machines in one step."""
    text: dict[str, Callable[[Any], str]] = {"array": _array, "shim": _shim, "crashed": _crashed}
    return [text[kind](what) for kind, what in outputs]


def _crashed(record: PairRecord) -> str:
    return f"its disk has {describe_record(record)}"


_PLAIN = {
    "connect": "the arrays connect",
    "rest": "array {site} finishes its pending work",
    "saved": "array {site} completes its metadata write",
    "time_out": "array {site}: a request times out waiting for its commit",
    "reserve": "host {host} sends RESERVE",
    "pace": "host {host} sends a paced RESERVE",
    "release": "host {host} sends RELEASE",
    "write": "host {host} sends WRITE",
    "read": "host {host} sends READ",
    "compare": "host {host} sends COMPARE AND WRITE",
    "reset": "host {host} sends LOGICAL UNIT RESET",
    "preempt": "host {host} sends PREEMPT",
    "abandon": "host {host} aborts its RESERVE",
    "die": "the shim of host {host} crashes and restarts",
    "late": "shim {host}: a command times out",
    "timer": "shim {host} retries",
    "pause": "array {site} is paused",
    "wake": "array {site} resumes",
    "wait": "a command forwarded to array {site} is held in the send queue",
    "leave": "the held command for array {site} is sent",
    "tick": "a timer fires at array {site}",
    "heartbeat": "array {site} sends a heartbeat with its witness status",
    "flush": "array {site} flushes its disk",
    "exchange": "array {site} exchanges forced operations with the witness",
    "fail_saves": "writes to the state directory of array {site} start failing",
    "repair": "the state directory of array {site} is repaired",
    "retry_resync": "array {site} retries the automatic resync",
    "configure": "both arrays are reloaded with new settings",
    "stop": "array {site} begins a planned stop",
    "exit": "array {site} exits and restarts",
    "ping": "array {site} sends a heartbeat",
    "clocks": "the clocks of both arrays advance",
    "look": "array {site} polls the witness",
    "reach": "both arrays reach the witness again",
    "arrive": "the witness executes the request of array {site}",
    "hear": "array {site} receives the witness's reply",
    "unheard": "array {site}: the witness request times out",
    "forget": "the witness is restored from a backup",
    "rewind": "the witness loses its registers, and array {site} restarts",
    "notice": "array {site} polls the witness after the loss of the registers",
    "replay": "array {site} polls the witness, and finds an authentic record of its retirement",
    "relay": "array {site} reads the takeover log that its peer has just written",
    "reread": "array {site} reads an earlier state of the takeover logs",
    "stray": "the witness executes an abandoned request",
    "detour": "host {host} times out its WRITE",
    "lose": "the disk at array {site} starts losing writes",
}
_OF_THE_LINK = {b"HELLO": "HELLO: the link is up", b"FIN": "the end of the connection"}


def describe_event(event: tuple[Any, ...], message: Any, sites: tuple[int, ...]) -> str:
    """Describe an event. ``message`` is the message that it delivers, if any; ``sites`` gives each host's site."""
    name, *rest = event
    match name:
        case "early":
            return f"{describe_event(rest[1], message, sites)} (and is interrupted after {rest[0]} turns)"
        case "script":
            return describe_event(rest[0], message, sites)
        case "operate":
            return f"the operator sends {rest[0]} to array {_SITES[rest[1]]}"
        case "deliver":
            return f"array {_SITES[rest[0]]} receives {_OF_THE_LINK.get(message) or describe_frame(message)}"
        case "command":
            what = describe_command(message) if isinstance(message, Command) else "end of its session"
            return f"array {_SITES[sites[rest[0]]]} receives host {rest[0] + 1}'s {what}"
        case "answer":
            return f"shim {rest[0] + 1} receives {describe_outcome(message)}"
        case "crash":
            durable = " (after its metadata write)" if rest[1] else ""
            return f"array {_SITES[rest[0]]} crashes{durable} and restarts; {_still(rest[2])}"
        case "remount":
            return f"array {_SITES[rest[0]]} loses its page cache without a reboot, and restarts; {_still(rest[1])}"
        case "dark":
            return f"array {_SITES[rest[0]]} loses power and restarts; {_still(rest[1])}"
        case "restore":
            return f"array {_SITES[rest[0]]} is restored to its initial state; {_still(rest[1])}"
        case "blind":
            return (
                f"the witness is unreachable for {' and '.join(_SITES[site] for site in (0, 1) if not rest[0][site])}"
            )
        case "forge":
            return f"the witness forges {rest[0]} = {rest[1]!r}, and both arrays poll it"
        case "cut":
            return f"array {_SITES[rest[0]]} loses the link; {_still(rest[1])}"
    number = rest[0] if rest else 0
    return _PLAIN[name].format(site=_SITES[number] if number < len(_SITES) else "", host=number + 1)


def _still(frames: int) -> str:
    return f"{frames} of its frames in flight will still arrive"
