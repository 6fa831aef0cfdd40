"""Simulator mutants for stretched pairs. Each omits one safeguard, and the simulator must catch it."""

from collections.abc import Callable
from functools import partial
from typing import Any

from storage_model.protocol.link_frames import Answer, Frame, FrameType
from target.remote_copy.confirmed_reads import ConfirmedReads
from target.remote_copy.forwarded_writes import ForwardedWrites
from target.state.metadata_store import MetadataStore
from target.witness.registers import WitnessRegisters

Method = Callable[..., Any]
Patch = tuple[Any, str, Callable[[Any], Any]]


def _named_without_asking(original: Method) -> Method:
    async def named(self: Any, register: str, serial: str) -> str | None:
        return serial

    return named


def _nobody_asked(original: Method) -> Method:
    def ask_about(self: Any, offset_bytes: int, length_bytes: int, heard: Callable[[Frame], None]) -> None:
        self._replica.link.call_soon(partial(heard, Frame(FrameType.ANSWER)))

    return ask_about


def _always_counts(original: Method) -> Method:
    return lambda self, reply, epoch: True


def _power_never_lost(original: Method) -> Method:
    return lambda self, boot: original(self, boot) and False


def _one_register_for_ever(original: Method) -> Method:
    return lambda self: "register"


def _told_when_sent(original: Method) -> Method:
    def heard(self: Any, numbers: list[int], reply: Any) -> None:
        original(self, numbers, Frame(FrameType.ANSWER, flags=Answer.DONE))

    return heard


STRETCHED_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "goes-on-without-asking": ((WitnessRegisters, "set_if_absent", _named_without_asking),),
    "reads-unconfirmed": (
        (ConfirmedReads, "_queue_confirm", _nobody_asked),
        (ConfirmedReads, "_is_confirmed", _always_counts),
    ),
    "power-loss-forgotten": ((MetadataStore, "record_startup", _power_never_lost),),
    "register-used-again": ((WitnessRegisters, "new_register", _one_register_for_ever),),
    "told-without-an-answer": ((ForwardedWrites, "_on_reply", _told_when_sent),),
}
"""Patches by mutant name: (owner, attribute, function that turns the original into the faulty version)."""
