"""The command ``pairvol fault``. [IO]"""

import argparse
import json

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import PairCommandFailed, send_pair_control
from storage_model.errors import UserError
from storage_model.protocol.pair_cdb import PairControlOut, PairOut
from storage_model.shell import join_lines
from storage_model.standards.scsi_sense import AscAscq
from target.api.array_report import UnitReport
from target.api.command import IS_CHANGED
from target.api.plan import Plan
from target.command_framework.client import ScsiCommand, add_json, print_plan
from target.command_framework.connection import SiteRule
from target.command_framework.scsi_pairs import ScsiPairs
from target.emulator.faults.syntax import parse_fault
from target.management.pair_control.exit_codes import OK
from target.management.pair_control.hints import general_hint
from target.management.pair_control.selection import find_volume

_FAULT_EPILOG = """\
FAULT is EFFECT[,OPTION...], such as fail,on=read,lba=100 or 'hang,on=TEST UNIT READY,times=1'.

effects:
  fail                       fail with MEDIUM ERROR, or with sense=KEY/ASC/ASCQ or status=NAME
  full, busy                 fail writes as if the disk were full; return BUSY status
  delay=SECONDS, hang        start the request late; start it when the fault is removed
  ignore, lose-reply         neither execute nor answer the request; execute it without an answer
  short=BYTES, corrupt       transfer less data; return or store wrong data
  reply[=HEX]                return this data instead of executing the command
  disconnect[=before|after]  reset the TCP connection before or after the execution
  bad-digest=header|data     answer with a wrong digest
  redirect=HOST:PORT         redirect the login
  power-cut[=SECONDS]        lose sessions, reservations and unflushed writes

options that select requests:
  on=NAME[+NAME...]          read, write, flush, any, a command, an operation code, a task management function,
                             login, discovery, nop, nop-reply or logout (default: read+write)
  lba=N, blocks=N, page=N[/N], host=NAME, port=N

options that schedule the fault:
  times=N, after=N, every=N, duration=SECONDS, probability=P, seed=N
"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("volume", metavar="VOLUME", help="name or LUN of the volume")
    parser.add_argument(
        "faults", nargs="*", metavar="FAULT", help="for example fail,on=read,lba=100; none clears all faults"
    )
    add_json(parser)


def _encode_faults(args: argparse.Namespace, lun: int = 0) -> bytes:
    """Encode the faults to inject as the parameter list of SET FAULTS. Raises UserError for an invalid fault."""
    specs = [] if args.faults == ["none"] else args.faults
    return "".join(f"{parse_fault(each, 'FAULT', lun)}\n" for each in specs).encode()


async def _run_fault(session: IscsiSession, args: argparse.Namespace) -> int:
    """List the faults of a volume, or replace them with the vendor command SET FAULTS. Raises UserError."""
    unit = find_volume(await ScsiPairs(session, args.timeout_seconds).report_array(), args.volume)
    if not args.faults:
        return _list_faults(unit, args)

    faults = _encode_faults(args, unit.lun)
    command = PairControlOut(PairOut.SET_FAULTS, parameter_list_length=len(faults))
    try:
        await send_pair_control(session, unit.lun, command, faults, args.timeout_seconds)
    except PairCommandFailed as refused:
        # The array can return only a sense code, so the explanations are added here.
        if refused.sense is not None and refused.sense.asc_ascq == AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS:
            raise UserError("fault: fault injection is disabled", fix="start the array with --allow-faults") from None
        if refused.sense is not None and refused.sense.asc_ascq == AscAscq.INVALID_FIELD_IN_PARAMETER_LIST:
            raise UserError(
                f"fault {args.volume}: the array refused a fault that could never fire there",
                fix="check lba and port, and do not use power-cut with pairs. The array's log has the reason",
            ) from None
        raise UserError(f"fault {args.volume}: {refused}{general_hint(refused.refusal)}") from None

    if args.json:
        result = {"lun": unit.lun, "faults": faults.decode().splitlines(), IS_CHANGED: not _plan(unit, args).is_empty}
        print(json.dumps(result, indent=2))
    return OK


async def _dry_run_fault(session: IscsiSession, args: argparse.Namespace) -> int:
    unit = find_volume(await ScsiPairs(session, args.timeout_seconds).report_array(), args.volume)
    return print_plan(args, _plan(unit, args))


def _plan(unit: UnitReport, args: argparse.Namespace) -> Plan:
    """Return the plan. Injecting the same faults again is a change, because that restarts their schedules."""
    if not args.faults or (args.faults == ["none"] and not unit.faults):
        return Plan()
    return Plan((f"replace the faults of {args.volume} with {' '.join(args.faults)}",))


def _list_faults(unit: UnitReport, args: argparse.Namespace) -> int:
    faults = unit.faults
    if args.json:
        listed = {"faults": [each.fault for each in faults], "hits": [each.hits for each in faults]}
        print(json.dumps({"lun": unit.lun, **listed}, indent=2))
    else:
        lines = (f"{each.fault}: {each.hits} hits{'' if each.is_active else ', ended'}" for each in faults)
        print(join_lines(lines) or "none")
    return OK


COMMANDS = [
    ScsiCommand(
        "fault",
        "inject or list faults (the array must run with --allow-faults)",
        _run_fault,
        _add_arguments,
        _encode_faults,
        description="Replace the injected faults of a volume. Without FAULT, list them with their hits.",
        epilog=_FAULT_EPILOG,
        dry_run=_dry_run_fault,
        sites=SiteRule.CHOSEN,
    ),
]
