"""Generator of full feature phase PDU streams: every opcode, valid and invalid fields, and corrupted bytes."""

import random
from collections import deque
from dataclasses import dataclass, field

from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    DataOutPdu,
    LogoutRequestPdu,
    NopOutPdu,
    R2TPdu,
    ScsiCommandPdu,
    SnackRequestPdu,
    TaskManagementRequestPdu,
    lun_to_bytes,
)
from storage_model.standards.iscsi_stream import EncodablePdu, RawPdu, encode_pdu
from tests.campaigns.fuzz.cdbs import CdbGrammar, Command
from tests.campaigns.fuzz.chance import content, damaged, number
from tests.campaigns.fuzz.login_texts import text_request

_LOGOUT = 0.01
_RESETS = (1, 2, 3, 4, 5, 6, 8)
TARGET_COLD_RESET = 7


@dataclass
class StreamState:
    """Session state needed to generate nearly valid PDUs. ``r2ts`` holds (ITT, TTT, offset, length) of each R2T."""

    cmd_sn: int
    luns: tuple[int, ...]
    header_digest: bool = False
    data_digest: bool = False
    itt: int = 0
    ttt: int = RESERVED_TAG
    itts: deque[int] = field(default_factory=lambda: deque([0], 32))
    r2ts: deque[tuple[int, int, int, int]] = field(default_factory=lambda: deque(maxlen=32))

    def next_cmd_sn(self, rng: random.Random, immediate: bool) -> int:
        """Return a CmdSN, which is the next in order 97 % of the time."""
        kind = rng.random()
        cmd_sn = self.cmd_sn
        if kind < 0.97:
            self.cmd_sn = self.cmd_sn + (not immediate) & 0xFFFFFFFF
            return cmd_sn
        if kind < 0.985:  # skip ahead; later commands fill the gap
            return cmd_sn + rng.choice((1, 2, 100, 127, 128, 1000)) & 0xFFFFFFFF
        return number(rng, 32, cmd_sn)

    def saw_r2t(self, pdu: R2TPdu) -> None:
        self.r2ts.append((pdu.itt, pdu.ttt, pdu.buffer_offset, pdu.desired_data_transfer_length))


def stream_bytes(
    rng: random.Random, grammar: CdbGrammar, state: StreamState, count: int, damage: float = 0.33
) -> bytes:
    """Return ``count`` encoded PDUs; with probability ``damage``, one of them is corrupted."""
    pieces = []
    for _ in range(count):
        pdu = _any_pdu(rng, grammar, state)
        pieces.append(b"".join(bytes(part) for part in encode_pdu(pdu, state.header_digest, state.data_digest)))
    if rng.random() < damage:
        which = rng.randrange(len(pieces))
        pieces[which] = damaged(rng, pieces[which])
    return b"".join(pieces)


def _any_pdu(rng: random.Random, grammar: CdbGrammar, state: StreamState) -> EncodablePdu:
    match rng.randrange(12):
        case 0 | 1 | 2 | 3 | 4:
            return _command(rng, grammar.draw(rng), state)
        case 5 | 6:
            return _data_out(rng, state)
        case 7:
            immediate = rng.random() < 0.7
            itt = RESERVED_TAG if rng.random() < 0.3 else number(rng, 32)
            ping = content(rng, rng.choice((0, 4, 512, 9000)))
            return NopOutPdu(
                immediate, _lun(rng, state), itt, number(rng, 32), state.next_cmd_sn(rng, immediate), 0, ping
            )
        case 8:
            return _task_management(rng, state)
        case 9:
            return text_request(rng, state.next_cmd_sn(rng, True), state.ttt)
        case 10:
            return SnackRequestPdu(snack_type=rng.randrange(16), itt=number(rng, 32))
        case _:
            if rng.random() < _LOGOUT * 12:
                return LogoutRequestPdu(True, rng.randrange(5), 3, number(rng, 16, 1), state.cmd_sn)
            return RawPdu(
                _random_header(rng),
                content(rng, 4 * rng.choice((0, 0, 1, 5))),
                content(rng, rng.choice((0, 0, 7))),
            )


def _random_header(rng: random.Random) -> bytes:
    return bytes((rng.randrange(256), rng.randrange(256))) + rng.randbytes(46)


def _lun(rng: random.Random, state: StreamState) -> bytes:
    if rng.random() < 0.95:
        return lun_to_bytes(rng.choice(state.luns))
    return bytes((rng.choice((0x40, 0x80, 0xC1, 0xFF)), 0)) + rng.randbytes(6)


def _command(rng: random.Random, command: Command, state: StreamState) -> ScsiCommandPdu:
    immediate = rng.random() < 0.05
    state.itt = state.itt + 1 & 0x7FFFFFFF
    itt = state.itt if rng.random() < 0.97 else number(rng, 32, state.itt)
    state.itts.append(itt)
    write = bool(command.data_out) or rng.random() < 0.05
    sent = command.data_out[: rng.choice((0, 512, 8192, 65536))]
    expected = len(command.data_out) if write else command.data_in_length
    if rng.random() < 0.05:
        expected = number(rng, 32, expected)
    return ScsiCommandPdu(
        immediate=immediate,
        final=rng.random() < 0.8,
        read=not write or rng.random() < 0.03,
        write=write,
        attribute=rng.choice((1, 1, 1, 1, 0, 2, 3, 4, 7)),
        lun=_lun(rng, state),
        itt=itt,
        expected_data_transfer_length=expected,
        cmd_sn=state.next_cmd_sn(rng, immediate),
        cdb=command.cdb,
        ahs=b"" if rng.random() < 0.97 else _ahs(rng),
        data=sent,
    )


def _ahs(rng: random.Random) -> bytes:
    """Build an AHS of type extended CDB, bidirectional length or unknown, with any length (RFC 7143 §11.2.2)."""
    body = content(rng, rng.choice((1, 5, 16, 40)))
    ahs = rng.choice((len(body), 0, 0xFFFF, 3)).to_bytes(2, "big") + bytes((rng.choice((1, 2, 7)),)) + body
    return ahs + bytes(-len(ahs) % 4)


def _data_out(rng: random.Random, state: StreamState) -> DataOutPdu:
    """Build a Data-Out PDU that is unsolicited or answers an R2T, possibly with a wrong offset, length or tag."""
    if state.r2ts and rng.random() < 0.8:
        itt, ttt, offset, length = state.r2ts.popleft() if rng.random() < 0.7 else state.r2ts[0]
        length = min(length, 65536)
    else:
        itt = rng.choice(state.itts)
        ttt = RESERVED_TAG
        offset = rng.choice((0, 512, 8192))
        length = 512
    match rng.randrange(8):
        case 0:
            offset = number(rng, 32, offset)
        case 1:
            length = rng.randrange(length + 1)
        case 2:
            ttt = number(rng, 32, ttt)
        case 3:
            length += rng.choice((1, 512))
    data_sn = 0 if rng.random() < 0.9 else number(rng, 32)
    return DataOutPdu(rng.random() < 0.8, bytes(8), itt, ttt, 0, data_sn, offset, content(rng, length))


def _task_management(rng: random.Random, state: StreamState) -> TaskManagementRequestPdu:
    immediate = rng.random() < 0.9
    function = rng.choice(_RESETS) if rng.random() < 0.9 else rng.randrange(128)
    if function == TARGET_COLD_RESET and rng.random() < 0.8:  # a cold reset ends every session, so keep it rare
        function = 1
    return TaskManagementRequestPdu(
        immediate, function, _lun(rng, state), number(rng, 32), rng.choice(state.itts),
        state.next_cmd_sn(rng, immediate), 0, state.cmd_sn - rng.choice((1, 1, 2, 50)) & 0xFFFFFFFF,
    )  # fmt: skip
