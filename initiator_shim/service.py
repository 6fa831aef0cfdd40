"""The process of the shim, the host-side iSCSI proxy that arbitrates RESERVE across sites. [IO]"""

import asyncio
import logging
import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from initiator_shim.arbitration import Decision
from initiator_shim.config import ShimConfig
from initiator_shim.control_session import ControlSession
from initiator_shim.event_bus import EventBus
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import SessionError, access_rule_hint
from initiator_shim.initiator.transport import discover
from initiator_shim.portal import DecisionListener, ShimPortal
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.options.address import Address
from storage_model.process.service import sd_notify
from storage_model.process.standard_streams import print_checked
from storage_model.process.tcp import log_accept_failures
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME

_log = logging.getLogger("pairvol.shim")


@asynccontextmanager
async def serve_shim(config: ShimConfig) -> AsyncIterator[tuple[str, ...]]:
    """Run the shim for the duration of the block, and yield the URLs of its logical units.

    Raises UserError if the shim cannot start.
    """
    name = SHIM_INITIATOR_NAME.format(config.name.lower())
    isid = b"\x80" + secrets.token_bytes(5)  # RFC 7143 §11.12.5, type 10b: random, new for each start

    def new_control(target_name: str) -> ControlSession:
        return ControlSession(config.array, target_name, name, isid, config.chap)

    controls: dict[str, ControlSession] = {}
    bus = EventBus(config.broker, config.name) if config.broker else None
    portal = ShimPortal(
        config.array, config.deadline, controls, new_control, _make_decision_publisher(bus), config.advertise
    )
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(_stop_all, controls)
        for target_name in await _discover_targets(config.array, name, config.chap):
            controls[target_name] = new_control(target_name)
            try:
                await controls[target_name].start(must_connect=True)
            except SessionError as error:
                raise UserError(
                    f"--array {config.array}: {target_name}: {error}", fix="see the log of the array"
                ) from None
        address = await portal.listen(config.listen)
        cleanup.push_async_callback(portal.stop)
        if bus is not None:
            cleanup.push_async_callback(_cancel_and_wait, asyncio.create_task(bus.run()))
        units = ((target_name, lun) for target_name, control in controls.items() for lun in control.luns)
        yield tuple(f"iscsi://{address}/{target_name}/{lun}" for target_name, lun in units)


async def run(config: ShimConfig) -> None:
    """Serve until SIGINT or SIGTERM. Raises UserError if the shim cannot start."""
    log_accept_failures(_log)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signal_number, stop.set)
    async with serve_shim(config) as urls:
        print_checked(*urls, "ready")
        sd_notify("READY=1")
        await stop.wait()
        sd_notify("STOPPING=1")


async def _discover_targets(array: Address, initiator_name: str, chap: ChapCredentials | None) -> list[str]:
    try:
        targets = await discover(array.host, array.port, initiator_name, chap=chap)
    except SessionError as error:
        raise UserError(
            f"--array {array}: {error}", fix="check that the array is running, and that --array is its portal"
        ) from None
    if not targets:
        raise UserError(f"--array {array}: discovery returned no targets: {access_rule_hint(initiator_name)}")
    return [target_name for target_name, _ in targets]


def _make_decision_publisher(bus: EventBus | None) -> DecisionListener | None:
    if bus is None:
        return None

    def publish(decision: Decision, nexus: ITNexus, lun: int) -> None:
        event: dict[str, object] = {
            "event": "won" if decision.has_won else "refused",
            "lun": lun,
            "nexus": nexus.initiator_port_name,
            "epoch": decision.epoch,
            "reason": decision.reason,
        }
        bus.publish(event, decision.epoch)

    return publish


async def _stop_all(controls: dict[str, ControlSession]) -> None:
    """Stop all control sessions, including those that the portal opened after startup."""
    await asyncio.gather(*(control.stop() for control in controls.values()))


async def _cancel_and_wait(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
