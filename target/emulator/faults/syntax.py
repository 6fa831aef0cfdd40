"""The text form of a fault, ``EFFECT[=VALUE][,KEY=VALUE]...``, which all interfaces share.

The parser rejects every fault that could not hit any request, because a test would pass without it having fired.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from enum import IntEnum

from storage_model import requests
from storage_model.errors import UserError, did_you_mean
from storage_model.options.address import parse_address
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME, PAIR_CONTROL_IN, PAIR_CONTROL_OUT
from storage_model.quoting import shorten
from storage_model.requests import RequestKind, RequestType, normalise_words, select_requests
from storage_model.standards.iscsi_codes import LoginStatus, RejectReason
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_sense_codes import parse_sense_code
from storage_model.standards.scsi_task import ScsiStatus, TaskFunctionResponse
from target.emulator.faults.fault import (
    MAX_FAULTS,
    MAX_REPLY_BYTES,
    MAX_SECONDS,
    Effect,
    Fault,
    FaultSchedule,
    Match,
    matches_host,
)

_EFFECT_USAGE = {
    "fail": "fail",
    "full": "full",
    "busy": "busy",
    "delay": "delay=SECONDS",
    "hang": "hang",
    "ignore": "ignore",
    "lose-reply": "lose-reply",
    "short": "short=BYTES",
    "corrupt": "corrupt",
    "reply": "reply[=HEX]",
    "power-cut": "power-cut[=SECONDS]",
    "disconnect": "disconnect[=before|after]",
    "bad-digest": "bad-digest=header|data",
    "redirect": "redirect=HOST:PORT",
}
_KEYS = "on lba blocks page host port lun times after every duration probability seed sense status".split()
_ERROR_CODES: dict[RequestKind, list[IntEnum]] = {
    RequestKind.COMMAND: [each for each in ScsiStatus if each],
    RequestKind.TASK_MANAGEMENT: [each for each in TaskFunctionResponse if each is not TaskFunctionResponse.COMPLETE],
    RequestKind.LOGIN: [each for each in LoginStatus if each >= LoginStatus.INITIATOR_ERROR],
    RequestKind.TEXT: [
        RejectReason.PROTOCOL_ERROR,
        RejectReason.COMMAND_NOT_SUPPORTED,
        RejectReason.LONG_OPERATION_REJECT,
    ],
}
"""The values of ``status``. Success is excluded, because it would acknowledge a request that was not executed."""
_COMMANDS = frozenset(requests.COMMANDS.values())
_MAX_LBA = (1 << 64) - 1


def parse_fault(text: str, where: str, lun: int | None = None) -> Fault:
    """Parse one fault. ``lun`` is the LUN that it was set for, if any. Raises UserError, prefixed with ``where``."""
    first, *fields = (field.strip() for field in text.split(","))
    try:
        options = _split_options(fields)
        fault = _parse_effect(",".join((first, *fields)), first, options)
        match = _parse_match(fault, first, options, lun)
        fault = replace(fault, match=match, schedule=_parse_schedule(fault, options))
        return _parse_error(fault, options)
    except UserError as error:
        raise error.within(where) from None


def parse_faults(text: str, where: str, lun: int | None = None) -> tuple[Fault, ...]:
    """Parse one fault per line; ``#`` starts a comment. Raises UserError, prefixed with ``where`` and the line."""
    stripped = enumerate((line.partition("#")[0].strip() for line in text.splitlines()), 1)
    lines = [(number, line) for number, line in stripped if line]
    if len(lines) > MAX_FAULTS:
        raise UserError(f"{where}: {len(lines)} faults exceed the limit of {MAX_FAULTS}", fix="remove some of them")
    return tuple(parse_fault(line, f"{where}:{number}", lun) for number, line in lines)


def parse_sense(text: str) -> tuple[int, int]:
    """Parse ``KEY/ASC/ASCQ`` or its name, and return the key and ASC << 8 | ASCQ. Raises UserError."""
    code = parse_sense_code(text)
    if code is None or code.key is None or code.asc_ascq is None:
        raise UserError(
            f"sense={text} is not KEY/ASC/ASCQ in hexadecimal with a key from 0 to F, such as 3/11/00, or both names,"
            " such as NOT READY/becoming ready"
        )
    return code.key, code.asc_ascq


def parse_unit_attention(text: str) -> int:
    """Parse ``ASC/ASCQ``, ``6/ASC/ASCQ`` or its name, and return ASC << 8 | ASCQ. Raises UserError."""
    code = parse_sense_code(text)
    if code is None or code.key not in (None, SenseKey.UNIT_ATTENTION) or code.asc_ascq is None:
        raise UserError(
            f"unit attention {text!r} is not ASC/ASCQ in hexadecimal, such as 2A/09, or a name, such as"
            " 'capacity data has changed'"
        )
    return code.asc_ascq


def _split_options(fields: list[str]) -> dict[str, str]:
    options: dict[str, str] = {}
    for field in fields:
        key, _, value = (part.strip() for part in field.partition("="))
        if key not in _KEYS:
            raise UserError(f"unknown option {key!r}{did_you_mean(key, _KEYS) or '.'} Use {', '.join(_KEYS)}")
        if not value or key in options:
            raise UserError(f"option {key} must be given once, as {key}=VALUE")
        options[key] = value
    return options


def _parse_effect(text: str, field: str, options: Mapping[str, str]) -> Fault:
    """Return the fault with its effect, and with the requests that the effect can apply to as its match.

    ``field`` is the leading ``EFFECT[=VALUE]`` of the fault's ``text``. ``full`` and ``busy`` are shorthands for a
    ``fail`` with a fixed error. Raises UserError.
    """
    name, has_value, value = (part.strip() for part in field.partition("="))
    if name not in _EFFECT_USAGE:
        raise UserError(f"invalid fault kind {field!r}", fix=f"use {', '.join(_EFFECT_USAGE.values())}")
    if name != "fail" and (key := next((key for key in ("sense", "status") if key in options), None)):
        raise UserError(f"{key} applies only to the fault kind fail, not to {name}", fix=f"omit {key}")

    def build(types: frozenset[RequestType]) -> Fault:
        return Fault(text, Effect.FAIL if name in ("full", "busy") else Effect(name), Match(types), FaultSchedule())

    match name, value if has_value else None:
        case "fail", None:
            return build(frozenset(each for each in requests.ALL_REQUESTS if each.kind in _ERROR_CODES))
        case "full", None:
            no_space = SenseKey.DATA_PROTECT, AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT
            # A host recovers by freeing space, so UNMAP fails only if the option names it.
            selections = (select_requests(each.strip()) for each in options.get("on", "write").split("+"))
            named = (each for each in selections if not each >= requests.WRITES)
            return replace(build(requests.WRITES), sense=no_space, spared_unmaps=requests.WRITES.difference(*named))
        case "busy", None:
            return replace(build(_COMMANDS), status=ScsiStatus.BUSY)
        case ("hang" | "ignore" | "power-cut", None) | ("disconnect", None | "before"):
            return build(requests.ALL_REQUESTS)
        case "delay" | "power-cut", str():
            return replace(build(requests.ALL_REQUESTS), seconds=parse_seconds(name, value))
        case ("lose-reply", None) | ("disconnect", "after"):
            return replace(build(_COMMANDS), argument=value)
        case "bad-digest", "header":
            return replace(build(_COMMANDS | {requests.TEXT}), argument=value)
        case "bad-digest", "data":
            return replace(build(requests.WITH_DATA_IN | {requests.TEXT}), argument=value)
        case "corrupt", None:
            return build(requests.WITH_DATA_IN | requests.PLAIN_WRITES)
        case "short", str():
            length = _parse_int(name, value, 0, 0xFFFFFFFF)
            return replace(build(requests.WITH_DATA_IN | requests.PLAIN_WRITES), length_bytes=length)
        case "reply", _:
            return replace(build(requests.WITH_DATA_IN), data=_parse_reply(value))
        case "redirect", str():
            return replace(build(frozenset({requests.LOGIN})), argument=parse_portal(value))
    raise UserError(f"invalid fault kind {field!r}", fix=f"use {_EFFECT_USAGE[name]}")


def _parse_reply(text: str) -> bytes:
    try:
        data = bytes.fromhex(text)
    except ValueError:
        raise UserError(
            f"reply={shorten(text)} is invalid", fix="give pairs of hexadecimal digits, as in 00 80"
        ) from None
    if len(data) > MAX_REPLY_BYTES:
        raise UserError(f"reply has {len(data)} bytes", fix=f"give at most {MAX_REPLY_BYTES}")
    return data


def parse_portal(text: str) -> str:
    """Validate the ``host:port`` to which logins are redirected. Raises UserError."""
    address = parse_address(text, "redirect")
    if not address.port:
        raise UserError(f"redirect={text}: initiators cannot connect to port 0", fix="give the actual port")
    return str(address)


def _parse_match(fault: Fault, kind: str, options: Mapping[str, str], lun: int | None) -> Match:
    """Narrow the match of ``fault`` to the requests that the options select. ``kind`` names it in errors."""
    if "blocks" in options and "lba" not in options:
        raise UserError("blocks requires lba, the first block of the range")
    blocks = None
    if "lba" in options:
        first = _parse_int("lba", options["lba"], 0, _MAX_LBA)
        blocks = range(first, first + _parse_int("blocks", options.get("blocks", "1"), 1, _MAX_LBA))

    # Each name in on=A+B is narrowed separately, so that one that could never fire is rejected instead of ignored.
    types = frozenset[RequestType]()
    for name in (options.get("on") or _default_on(fault)).split("+"):
        selected = _select_for_effect(fault, kind, name.strip())
        if "page" in options:
            selected = _narrow(selected, requests.WITH_PAGE, "page", name)
        if blocks is not None:
            selected = _narrow(selected, requests.WITH_LBA, "lba", name)
        if "lun" in options:
            selected = _narrow(selected, (requests.ALL_REQUESTS | selected) - requests.WITHOUT_LUN, "lun", name)
        types |= selected

    if "lun" in options:
        named = _parse_int("lun", options["lun"], 0, 0x3FFF)
        if lun not in (None, named):
            raise UserError(f"lun={named} contradicts LUN {lun}, for which the fault is set", fix="omit lun")
        lun = named

    port = _parse_int("port", options["port"], 1, 0xFFFF) if "port" in options else None
    page = _parse_page(options["page"], types) if "page" in options else None
    host = _parse_host(options["host"]) if "host" in options else None
    return Match(types, blocks, host, port, lun, page)


def _select_for_effect(fault: Fault, kind: str, name: str) -> frozenset[RequestType]:
    """Return the requests of ``on=name`` to which the effect of ``fault`` can apply. Raises UserError."""
    selected = select_requests(name)
    is_reply = fault.effect is Effect.REPLY
    if selected <= requests.ALL_REQUESTS:
        if is_reply and all(each.code in (PAIR_CONTROL_IN, PAIR_CONTROL_OUT) for each in selected):
            raise UserError(
                f"reply cannot be combined with on={name}, which is pairvol's own pair control",
                fix="use another operation code, or an unused service action (CDB byte 1), as in on=0xC0/0x1E",
            )
        return _narrow(selected, fault.match.types, "reply" if is_reply else kind, name)

    # Only a reply can stand in for a command that the array does not implement.
    if not is_reply:
        raise UserError(
            f"on={name}: the array does not implement this command, and always rejects it",
            fix="choose another, such as on=read, or use the fault kind reply",
        )
    return selected


def _parse_page(text: str, types: frozenset[RequestType]) -> tuple[int, int]:
    """Parse ``PAGE[/SUBPAGE]``. Only a VPD page has a code of eight bits, and it has no subpages."""
    page, has_subpage, subpage = text.partition("/")
    limits = (0xFF, 0) if any(each.name == "INQUIRY" for each in types) else (0x3F, 0xFF)
    return _parse_int("page", page, 0, limits[0]), _parse_int("subpage", subpage if has_subpage else "0", 0, limits[1])


def _parse_host(text: str) -> str:
    if re.search(r"[*?+#\s]", text):
        raise UserError(
            f"host={text} is not one iSCSI name or its end after a colon", fix="set one fault for each host"
        )
    if matches_host(text, ADMIN_INITIATOR_NAME):
        raise UserError(
            f"host={text} would never fire, because no fault affects the administrator",
            fix="give the initiator name of a host",
        )
    return text


def _default_on(fault: Fault) -> str:
    if fault.effect is Effect.REPLY:
        raise UserError("reply requires the command, such as on=INQUIRY")
    if fault.effect is Effect.REDIRECT:
        return "login"
    if fault.effect in (Effect.SHORT, Effect.CORRUPT) or fault.argument == "data":
        return "read"
    return "write" if fault.match.types == requests.WRITES else "read+write"


def _narrow(
    selected: frozenset[RequestType], possible: frozenset[RequestType], setting: str, name: str
) -> frozenset[RequestType]:
    """Return the ``selected`` requests to which ``setting`` can apply. Raises UserError if there is none."""
    if selected.isdisjoint(possible):
        names = sorted({each.family for each in possible if not (each in _COMMANDS and possible >= _COMMANDS)})
        choices = ", ".join(["SCSI commands", *names] if possible >= _COMMANDS else names)
        raise UserError(
            f"{setting} cannot be combined with on={name.strip()}; it applies to {choices}", fix=f"omit {setting}"
        )
    return selected & possible


def _parse_schedule(fault: Fault, options: Mapping[str, str]) -> FaultSchedule:
    if "seed" in options and "probability" not in options and fault.effect is not Effect.POWER_CUT:
        raise UserError("seed requires probability, or the fault kind power-cut")

    minimums = {"times": 1, "after": 0, "every": 1, "seed": 0}
    counts = {key: _parse_int(key, options[key], low, _MAX_LBA) for key, low in minimums.items() if key in options}
    duration = parse_seconds("duration", options["duration"]) if "duration" in options else None
    probability = _parse_float("probability", options.get("probability", "1"), 1, "")
    if duration == 0 or probability == 0:
        raise UserError(
            f"{'duration' if duration == 0 else 'probability'}=0 would never fire", fix="use a larger value"
        )

    after = counts.get("after", 0)
    every = counts.get("every", 1)
    return FaultSchedule(counts.get("times"), after, every, duration, probability, counts.get("seed"))


def _parse_error(fault: Fault, options: Mapping[str, str]) -> Fault:
    """Add the ``sense`` and ``status`` options to a FAIL. Raises UserError unless they fit all of its requests."""
    kinds = {each.kind for each in fault.match.types}
    if "sense" in options:
        if kinds != {RequestKind.COMMAND}:
            raise UserError(
                f"sense cannot be combined with on={options['on']}; only SCSI commands have sense data",
                fix="omit sense",
            )
        fault = replace(fault, sense=parse_sense(options["sense"]))

    if "status" not in options:
        return fault
    if len(kinds) > 1:
        raise UserError(
            f"status cannot be combined with on={options['on']}, whose statuses differ", fix="set two faults"
        )
    kind = kinds.pop()
    status = _parse_status(options["status"], kind)

    # CHECK CONDITION is the default. As an explicit status, it would be sent without sense data.
    if kind is RequestKind.COMMAND and status == ScsiStatus.CHECK_CONDITION:
        return fault
    if fault.sense is not None:
        raise UserError(
            f"sense cannot be combined with status={options['status']}; only CHECK CONDITION has sense data",
            fix="omit one of them",
        )
    return replace(fault, status=status)


def _parse_status(text: str, kind: RequestKind) -> int:
    wanted = normalise_words(text).removeprefix("FUNCTION")  # RFC 7143 writes "Function rejected"
    for code in _ERROR_CODES[kind]:
        hexadecimal = re.fullmatch(f"0X0*{code:X}|0*{code:X}H", wanted)
        if hexadecimal or wanted == normalise_words(code.name):
            return code
    names = ", ".join(code.name.replace("_", " ") for code in _ERROR_CODES[kind])
    raise UserError(f"status={text} is not an error status of a {kind.value}", fix=f"use one of {names}")


def _parse_int(key: str, text: str, minimum: int, maximum: int) -> int:
    found = re.fullmatch("(0x[0-9a-f]{1,16}|[0-9a-f]{1,16}h)|[0-9]{1,20}", text, re.IGNORECASE)
    number = -1 if found is None else int(text.rstrip("hH"), 16 if found[1] else 10)
    if not minimum <= number <= maximum:
        limit = "" if maximum == _MAX_LBA else f" and at most {maximum}"
        raise UserError(f"{key}={text} is invalid; {key} must be a whole number of at least {minimum}{limit}")
    return number


def parse_seconds(key: str, text: str) -> float:
    """Parse a time of at most ``MAX_SECONDS``. Raises UserError, which names ``key``."""
    return _parse_float(key, text, MAX_SECONDS, " seconds")


def _parse_float(key: str, text: str, maximum: float, unit: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = -1
    if not 0 <= number <= maximum:  # also rejects NaN
        raise UserError(f"{key}={text} is invalid", fix=f"use 0 to {maximum:g}{unit}")
    return number
