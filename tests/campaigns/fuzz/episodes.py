"""Fuzzing episodes. An episode is the activity of one misbehaving connection, derived from one seed."""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace

from initiator_shim.initiator.session_errors import CommandRejected, CommandTimeout, SessionError, SessionLost
from initiator_shim.initiator.transport import IscsiSession
from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    LoginRequestPdu,
    LoginResponsePdu,
    R2TPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_text import format_text, parse_pairs
from storage_model.standards.scsi_task import TaskFunction
from tests.campaigns.fuzz.cdbs import CdbGrammar, KnownCommand, ask_for_all, ask_for_one, described, listed
from tests.campaigns.fuzz.chance import number
from tests.campaigns.fuzz.copy_link_frames import link_bytes
from tests.campaigns.fuzz.findings import Finding
from tests.campaigns.fuzz.live_array import CHAP_SECRET, CHAP_USER, FUZZ, LUNS, PAIRED_BYTES, LiveArray
from tests.campaigns.fuzz.login_texts import chap_response, login_request, text_request
from tests.campaigns.fuzz.parameter_lists import Landmarks
from tests.campaigns.fuzz.pdu_streams import StreamState, stream_bytes
from tests.campaigns.fuzz.wire import ConnectionClosed, FuzzConnection, describe_status

_COMMAND_SECONDS = 20.0  # allows for a SANITIZE without IMMED and an ORDERED command queued behind it
_QUIET_SECONDS = 0.02
_POWER_ON_TRIES = 5
_RESTORE_TRIES = 3
_INITIATORS = tuple(f"{FUZZ}-{index},i,0x80000000000{index}" for index in range(4))
# Reasons for which another initiator may legitimately end a session.
_EXCUSED = ("TARGET COLD RESET", "session reinstated")


@dataclass
class FuzzContext:
    """State shared by all episodes: the array, its reported commands and LU properties, and counters."""

    array: LiveArray
    known: Mapping[int, list[KnownCommand]] = field(default_factory=dict)
    landmarks: dict[int, Landmarks] = field(default_factory=dict)
    responses: Counter[str] = field(default_factory=Counter)
    sent: Counter[str] = field(default_factory=Counter)

    def grammar(self, rng: random.Random) -> tuple[int, CdbGrammar]:
        lun = rng.choice(LUNS)
        return lun, CdbGrammar(self.known[lun], self.landmarks[lun])


def _name_and_isid(rng: random.Random) -> tuple[str, bytes]:
    """Choose one of a few initiator ports, so that sessions reinstate each other; 30 % get a random ISID."""
    index = rng.randrange(4)
    isid = bytes((0x80, 0, 0, 0, 0, index)) if rng.random() < 0.7 else rng.randbytes(6)
    return f"{FUZZ}-{index}", isid


async def learn(context: FuzzContext) -> None:
    """Query each LU's capacity, designators and supported commands with their CDB usage data."""
    session = await IscsiSession.connect(*context.array.addresses[0], context.array.iqn, f"{FUZZ}-0")
    known: dict[int, list[KnownCommand]] = {}
    for lun in LUNS:
        for _ in range(_POWER_ON_TRIES):
            if (await session.execute(lun, bytes(6))).status == 0:
                break
        capacity = (await session.execute(lun, b"\x9e\x10" + bytes(11) + b"\x20\0\0", b"", 32)).data_in
        page = (await session.execute(lun, b"\x12\1\x83\x04\0\0", b"", 1024)).data_in
        landmarks = Landmarks(
            int.from_bytes(capacity[:8], "big") + 1, int.from_bytes(capacity[8:12], "big"), (), _INITIATORS
        )
        context.landmarks[lun] = replace(landmarks, designators=_designators(page))
        everything = ask_for_all()
        answer = (await session.execute(lun, everything.cdb, b"", everything.data_in_length)).data_in
        known[lun] = []
        for opcode, service_action in listed(answer):
            one = ask_for_one(opcode, service_action)
            data = (await session.execute(lun, one.cdb, b"", one.data_in_length)).data_in
            known[lun].append(described(opcode, service_action, data))
    designators = tuple(each for landmarks in context.landmarks.values() for each in landmarks.designators)
    context.landmarks = {
        lun: replace(landmarks, designators=designators) for lun, landmarks in context.landmarks.items()
    }
    context.known = known
    await session.logout()


def _designators(page: bytes) -> tuple[bytes, ...]:
    found: list[bytes] = []
    position = 4
    while position + 4 <= len(page):
        end = position + 4 + page[position + 3]
        found.append(page[position:end])
        position = end
    return tuple(found)


# -------------------------------------------------------------------------------------------------- before the login


async def login_text(rng: random.Random, context: FuzzContext) -> None:
    """Send random, mostly invalid login requests, sometimes with correct CHAP."""
    connection = await FuzzConnection.open(rng.choice(context.array.addresses), context.responses)
    with_chap = rng.random() < 0.4
    name = f"{FUZZ}-chap-{rng.randrange(3)}" if with_chap else f"{FUZZ}-{rng.randrange(4)}"
    isid = rng.randbytes(6)
    names = {"InitiatorName": name, "TargetName": context.array.iqn}
    if rng.random() < 0.2:
        names = {"InitiatorName": name, "SessionType": "Discovery"}
    if with_chap and rng.random() < 0.8:
        names["AuthMethod"] = "CHAP"
    try:
        for step in range(rng.choice((1, 2, 3, 3, 5, 70))):
            request = login_request(rng, 1, names if step == 0 else {}, isid)
            if with_chap and step == 0 and rng.random() < 0.8:
                request = replace(request, csg=0, nsg=1, transit=rng.random() < 0.3, data=format_text(names))
            context.sent["login requests"] += 1
            await connection.send(request)
            while pdus := await connection.answers(_QUIET_SECONDS):
                if with_chap and isinstance(pdus[-1], LoginResponsePdu):
                    await _continue_chap(rng, connection, pdus[-1], context)
    except ConnectionClosed:
        pass
    finally:
        await connection.close()


async def _continue_chap(
    rng: random.Random, connection: FuzzConnection, response: LoginResponsePdu, context: FuzzContext
) -> None:
    try:
        pairs = dict(parse_pairs(response.data))
    except RemoteProtocolError as error:
        raise Finding(f"malformed text in a login response: {error}") from None
    request = LoginRequestPdu(isid=response.isid, itt=7, cid=1, cmd_sn=1, csg=0, nsg=1, transit=rng.random() < 0.5)
    if pairs.get("AuthMethod") == "CHAP":
        await connection.send(
            replace(request, transit=False, data=format_text({"CHAP_A": rng.choice(("5", "5,7", "99"))}))
        )
    elif "CHAP_C" in pairs:
        secret = CHAP_SECRET if rng.random() < 0.7 else b"wrong"
        answer = chap_response(pairs.get("CHAP_I", "0"), secret, pairs["CHAP_C"])
        if rng.random() < 0.3:
            answer = rng.choice((pairs["CHAP_C"], answer[:-1], answer + "00", "0x", "0b!!", answer * 40))
        context.sent["CHAP responses"] += 1
        await connection.send(
            replace(request, transit=True, nsg=3, data=format_text({"CHAP_N": CHAP_USER, "CHAP_R": answer}))
        )


async def noise(rng: random.Random, context: FuzzContext) -> None:
    """Send random non-iSCSI bytes, or nothing, and disconnect."""
    connection = await FuzzConnection.open(rng.choice(context.array.addresses), context.responses)
    try:
        context.sent["bytes of noise"] += (length := rng.choice((0, 1, 47, 48, 49, 1000, 9000)))
        await connection.send_bytes(rng.randbytes(length))
        if rng.random() < 0.3:
            connection.end_of_stream()
        await connection.answers(_QUIET_SECONDS)
    except ConnectionClosed:
        pass
    finally:
        await connection.close()


async def copy_link(rng: random.Random, context: FuzzContext) -> None:
    """Send random frames to the replication link port and ignore the responses."""
    try:
        async with asyncio.timeout(_COMMAND_SECONDS):
            reader, writer = await asyncio.open_connection(*context.array.link_address)
    except (OSError, TimeoutError) as error:
        raise Finding(f"cannot connect to the link: {error}") from None
    try:
        for _ in range(rng.choice((1, 1, 3))):
            context.sent["pieces of link frames"] += 1
            writer.write(link_bytes(rng, PAIRED_BYTES))
            with contextlib.suppress(TimeoutError, OSError):
                async with asyncio.timeout(_QUIET_SECONDS):
                    if not await reader.read(1 << 16):
                        break
    finally:
        writer.transport.abort()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


# ------------------------------------------------------------------------------------------------ full feature phase


async def _logged_in(rng: random.Random, context: FuzzContext, *, discovery: bool = False) -> FuzzConnection:
    """Log in with random valid parameters. Raises ConnectionClosed if the array refuses or closes the connection."""
    connection = await FuzzConnection.open(rng.choice(context.array.addresses), context.responses)
    name, isid = _name_and_isid(rng)
    pairs = {"InitiatorName": name, "SessionType": "Discovery"} if discovery else {
        "InitiatorName": name, "TargetName": context.array.iqn,
        "HeaderDigest": rng.choice(("None", "CRC32C")), "DataDigest": rng.choice(("None", "CRC32C")),
        "InitialR2T": rng.choice(("Yes", "No")), "ImmediateData": rng.choice(("Yes", "No")),
        "MaxRecvDataSegmentLength": str(number(rng, 24, 512, 8192, 65536) + 512 & 0xFFFFFF or 512),
        "MaxBurstLength": str(max(number(rng, 20, 512, 65536, 262144), 512)),
        "FirstBurstLength": str(max(number(rng, 17, 512, 65536), 512)),
        "MaxOutstandingR2T": str(rng.choice((1, 2, 8, 65535))),
    }  # fmt: skip
    try:
        request = LoginRequestPdu(
            transit=True, csg=1, nsg=3, isid=isid, itt=7, cid=1, cmd_sn=1, data=format_text(pairs)
        )
        await connection.send(request)
        async with asyncio.timeout(_COMMAND_SECONDS):
            while not (pdus := await connection.answers(_COMMAND_SECONDS)):
                pass
        response = pdus[0]
        if not isinstance(response, LoginResponsePdu) or response.status:
            raise ConnectionClosed
    except BaseException:
        await connection.close()
        raise
    answers = dict(parse_pairs(response.data))
    connection.digests(answers.get("HeaderDigest") == "CRC32C", answers.get("DataDigest") == "CRC32C")
    return connection


async def pdu_stream(rng: random.Random, context: FuzzContext) -> None:
    """Send bursts of random PDUs; end with FIN, with RST, in mid-PDU, or when the array disconnects."""
    connection = await _logged_in(rng, context)
    lun, grammar = context.grammar(rng)
    state = StreamState(1, (lun, *LUNS), connection.header_digest, connection.data_digest)
    reads = rng.random() < 0.85  # some episodes never read responses
    try:
        for _ in range(rng.choice((1, 3, 10, 30))):
            count = rng.choice((1, 4, 16))
            context.sent["PDUs"] += count
            await connection.send_bytes(stream_bytes(rng, grammar, state, count))
            for pdu in await connection.answers(_QUIET_SECONDS) if reads else []:
                if isinstance(pdu, R2TPdu):
                    state.saw_r2t(pdu)
                elif isinstance(pdu, TextResponsePdu):
                    state.ttt = pdu.ttt
        if reads and rng.random() < 0.3:
            connection.end_of_stream()
            await connection.wait_closed()
    except ConnectionClosed:
        pass
    except TimeoutError:
        raise Finding("the array did not close the connection after EOF") from None
    finally:
        await connection.close()


async def text_phase(rng: random.Random, context: FuzzContext) -> None:
    """Fuzz text negotiation in the full feature phase of a normal or discovery session."""
    connection = await _logged_in(rng, context, discovery=rng.random() < 0.5)
    ttt = RESERVED_TAG
    cmd_sn = 1
    try:
        for _ in range(rng.choice((1, 5, 40))):
            request = text_request(rng, cmd_sn, ttt)
            cmd_sn += not request.immediate
            context.sent["text requests"] += 1
            await connection.send(request)
            for pdu in await connection.answers(_QUIET_SECONDS):
                if isinstance(pdu, TextResponsePdu):
                    ttt = pdu.ttt
    except ConnectionClosed:
        pass
    finally:
        await connection.close()


async def _valid_session(
    context: FuzzContext, address: tuple[str, int], name: str, isid: bytes, digests: bool
) -> IscsiSession:
    """Perform a valid login. Raises Finding if it fails."""
    try:
        return await IscsiSession.connect(*address, context.array.iqn, name, isid, _COMMAND_SECONDS, digests=digests)
    except SessionError as error:
        raise Finding(f"a proper login failed: {error}") from None


async def commands(rng: random.Random, context: FuzzContext) -> None:
    """Send random CDBs and parameter lists over a valid session; every command must be answered.

    The initiator is strict, so a response that violates RFC 7143 is a finding.
    """
    isid = bytes((0x80, 0xFF)) + rng.randbytes(4)
    session = await _valid_session(
        context, rng.choice(context.array.addresses), f"{FUZZ}-{rng.randrange(4)}", isid, rng.random() < 0.3
    )
    try:
        lun, grammar = context.grammar(rng)
        for _ in range(rng.choice((5, 20, 80))):
            if rng.random() < 0.1:
                lun, grammar = context.grammar(rng)
            command = grammar.draw(rng)
            context.sent["commands"] += 1
            data_in_length = 0 if command.data_out else command.data_in_length
            try:
                outcome = await session.execute(lun, command.cdb, command.data_out, data_in_length, _COMMAND_SECONDS)
            except CommandTimeout:
                raise Finding(f"no answer to CDB {command.cdb.hex(' ')} at LUN {lun}") from None
            except CommandRejected as error:
                raise Finding(f"CDB {command.cdb.hex(' ')} at LUN {lun}: {error}") from None
            context.responses[describe_status(outcome.status, outcome.sense)] += 1
            if len(outcome.data_in) > data_in_length:
                raise Finding(f"CDB {command.cdb.hex(' ')} at LUN {lun}: more data than the initiator takes")
        if rng.random() < 0.7:
            await session.logout()
    except SessionLost as error:
        await _check_session_loss(context.array, session, error)
    finally:
        with contextlib.suppress(SessionError):
            session.close()


async def _check_session_loss(array: LiveArray, session: IscsiSession, error: SessionLost) -> None:
    """Raise Finding unless the array's log shows that another initiator legitimately ended the session."""
    reason = await array.find_drop_reason(session)
    if not reason.startswith(_EXCUSED):
        raise Finding(f"a proper session was lost: {error}; logged reason: {reason}")


async def _restore_unit(session: IscsiSession, lun: int) -> None:
    """Reset the LU, make its port groups active, start it, and clear its reservations.

    Another initiator's ORDERED command can queue these commands behind a copy or SANITIZE, so a timeout is retried.
    Repeated timeouts are unlikely and count as a finding, as does an unanswered reset.
    """
    register = bytes(8) + (1).to_bytes(8, "big") + bytes(8)
    clear = (1).to_bytes(8, "big") + bytes(16)
    groups = bytes(4) + b"\0\0\0\1" + b"\0\0\0\2"
    commands = (
        (bytes(6), b""),
        (bytes(6), b""),
        (b"\xa4\x0a" + bytes(4) + len(groups).to_bytes(4, "big") + bytes(2), groups),
        (b"\x1b\0\0\0\1\0", b""),
        (b"\x5f\6" + bytes(5) + b"\0\x18\0", register),
        (b"\x5f\3" + bytes(5) + b"\0\x18\0", clear),
    )
    for attempt in range(_RESTORE_TRIES):
        await session.task_management(TaskFunction.LOGICAL_UNIT_RESET, lun)
        try:
            for cdb, data in commands:
                await session.execute(lun, cdb, data, 0, _COMMAND_SECONDS)
            return
        except CommandTimeout:
            if attempt == _RESTORE_TRIES - 1:
                raise


async def restore(rng: random.Random, context: FuzzContext) -> None:
    """Restore all LUs, so that later commands do not all fail at the same early state or reservation check."""
    session = await _valid_session(context, context.array.addresses[0], f"{FUZZ}-0", rng.randbytes(6), False)
    try:
        for lun in LUNS:
            await _restore_unit(session, lun)
        await session.logout()
    except SessionLost as error:
        await _check_session_loss(context.array, session, error)
    except SessionError as error:
        raise Finding(f"while the units were restored: {error}") from None
    finally:
        session.close()


type Episode = Callable[[random.Random, FuzzContext], Awaitable[None]]
EPISODES: dict[str, tuple[Episode, int]] = {
    "commands": (commands, 5),
    "stream": (pdu_stream, 4),
    "login": (login_text, 3),
    "text": (text_phase, 1),
    "noise": (noise, 1),
    "link": (copy_link, 1),
    "restore": (restore, 1),
}
"""Episode function and selection weight, by name."""
