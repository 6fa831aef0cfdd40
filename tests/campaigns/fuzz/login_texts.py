"""Generators of login and text requests: every key, with valid, invalid, oversized or truncated values."""

import random
from dataclasses import replace
from hashlib import md5

from storage_model.standards.iscsi_pdu import RESERVED_TAG, LoginRequestPdu, TextRequestPdu
from storage_model.standards.iscsi_text import KEYS, format_text
from tests.campaigns.fuzz.chance import damaged, number

_CHAP_KEYS = ("CHAP_A", "CHAP_I", "CHAP_C", "CHAP_N", "CHAP_R")
_WORDS = (
    *"Yes No None CRC32C CHAP CHAP,None None,CHAP Reject NotUnderstood Irrelevant All Normal Discovery".split(),
    *("5", "7", "5,6,7,8", "", ",", "=", "Yes,No", "RFC3720,FastAbort", "\r\nERROR forged"),
)
_LONGEST_TEXT = 8192


def value(rng: random.Random) -> str:
    """Return a random value for a text key."""
    match rng.randrange(8):
        case 0 | 1 | 2:
            return rng.choice(_WORDS)
        case 3 | 4:
            return str(number(rng, rng.choice((8, 16, 24, 32, 64)), 512, 8192, 65536))
        case 5:
            return rng.choice(("0x", "0X", "0b", "0b=")) + _digits(rng, rng.choice((0, 1, 2, 7, 16, 17, 512, 1025)))
        case 6:
            return _digits(rng, rng.choice((1, 20, 21, 255, 256, 2000)))
        case _:
            return "".join(chr(rng.choice((0x20, 0x2C, 0x41, 0x7F, 0xE9, 0x4E2D))) for _ in range(rng.randrange(40)))


def _digits(rng: random.Random, count: int) -> str:
    alphabet = rng.choice(("0", "f", "0123456789abcdef", "ABCXYZ+/=", "9"))
    return "".join(rng.choice(alphabet) for _ in range(count))


def key(rng: random.Random) -> str:
    kind = rng.random()
    if kind < 0.7:
        return rng.choice(list(KEYS))
    if kind < 0.9:
        return rng.choice(_CHAP_KEYS)
    return rng.choice(("X-com.example.key", "x" * 63, "x" * 64, "", "A" * 300, "inItialR2T", "InitialR2T "))


def text(rng: random.Random, beginning: dict[str, str]) -> bytes:
    """Return a text segment with the keys in ``beginning`` and some random ones; a third are corrupted."""
    pairs = list(beginning.items())
    pairs += [(key(rng), value(rng)) for _ in range(rng.choice((0, 1, 2, 3, 5, 5, 10, 70, 140)))]
    if rng.random() < 0.1:
        rng.shuffle(pairs)
    data = format_text(pairs)
    if rng.random() < 0.33:
        data = damaged(rng, data)
    if rng.random() < 0.05:
        data = data[:-1]
    return data[:_LONGEST_TEXT]


def login_request(rng: random.Random, cmd_sn: int, beginning: dict[str, str], isid: bytes) -> LoginRequestPdu:
    """Return a Login Request; three quarters have a valid header."""
    csg = rng.choice((0, 0, 1, 1, 1))
    request = LoginRequestPdu(
        transit=rng.random() < 0.7, csg=csg, nsg=3 if csg or rng.random() < 0.5 else 1, isid=isid, itt=7, cid=1,
        cmd_sn=cmd_sn, data=text(rng, beginning),
    )  # fmt: skip
    if rng.random() < 0.75:
        return request
    changes: dict[str, object] = {
        "transit": rng.random() < 0.5,
        "cont": rng.random() < 0.5,
        "csg": rng.randrange(4),
        "nsg": rng.randrange(4),
        "version_min": rng.choice((0, 0, 1, 255)),
        "tsih": number(rng, 16),
        "cid": number(rng, 16),
        "itt": number(rng, 32),
        "cmd_sn": number(rng, 32),
    }
    names = rng.sample(sorted(changes), 2)
    return replace(request, **{name: changes[name] for name in names})  # type: ignore[arg-type]


def text_request(rng: random.Random, cmd_sn: int, ttt: int) -> TextRequestPdu:
    """Return a Text Request for the full feature phase; 70 % continue the exchange ``ttt``."""
    cont = rng.random() < 0.3
    return TextRequestPdu(
        immediate=rng.random() < 0.5,
        final=not cont and rng.random() < 0.8,
        cont=cont,
        itt=rng.choice((1, 2, RESERVED_TAG)),
        ttt=ttt if rng.random() < 0.7 else number(rng, 32),
        cmd_sn=cmd_sn,
        data=text(rng, {"SendTargets": rng.choice(("All", "", "iqn.x"))} if rng.random() < 0.5 else {}),
    )


def chap_response(identifier: str, secret: bytes, challenge: str) -> str:
    """Compute CHAP_R with MD5 (RFC 1994). An unparsable challenge gives a wrong response instead of an error."""
    try:
        number_ = int(identifier, 0) & 0xFF
        bytes_ = bytes.fromhex(challenge[2:])
    except ValueError:
        number_ = 0
        bytes_ = b""
    return "0x" + md5(bytes((number_,)) + secret + bytes_, usedforsecurity=False).hexdigest()
