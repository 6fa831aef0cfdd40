"""The sites of ``pairvol run --two-sites``: the options that they honour, and their start. [IO]"""

import argparse
import logging
import warnings
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from copy import copy
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from storage_model.errors import UserError
from target.cli.array import parse_fault_control
from target.command_framework.array_options import parse_array_arguments
from target.configuration.access import AccessConfig, check_luns
from target.configuration.config import ArrayConfig
from target.configuration.options import apply_options, check_trace_option, parse_access_option, parse_volume_option
from target.configuration.schema import Origin
from target.emulator.control.http_control import serving_http_control
from target.events.history import get_current_site
from target.iscsi import trace_output
from target.testing.faults import UnusedFaultWarning
from target.testing.http_sites import SiteResources
from target.testing.sites import ActiveActivePair, ArrayPair, TwoSites

_HONOURED_OPTIONS = (
    "volume portal access discovery login trace broker http log_level"
    " allow_faults fault_control fault_token_file fault_token_env"
).split()
_OPTIONS_WITHOUT_SHIMS = ("access", "discovery")
"""The options that do not apply to shims, which have no account."""


@asynccontextmanager
async def running_sites(options: argparse.Namespace) -> AsyncIterator[tuple[TwoSites, str]]:
    """Run two sites in a temporary directory. Yield them and the URL of their control interface. Raises UserError."""
    _check_options(options)
    control = parse_fault_control(options, allows_faults=True)
    assert control is not None

    setup_filter = _SetupFilter()
    for handler in logging.getLogger().handlers:
        handler.setFormatter(_SiteFormatter(handler.formatter or logging.Formatter()))
        if options.log_level == "warning":
            handler.addFilter(setup_filter)

    with (
        warnings.catch_warnings(action="ignore", category=UnusedFaultWarning),  # pairvol run prints these itself
        TemporaryDirectory(prefix="pairvol-") as directory,
        closing(_start_sites(options, Path(directory))) as pair,
        closing(SiteResources(pair)) as resources,
    ):
        async with serving_http_control(resources.list_routes(), *control) as url:
            setup_filter.is_hiding = False
            yield pair, url
            setup_filter.is_hiding = True


class _SetupFilter(logging.Filter):
    """Hides the warnings of the setup and the stop, such as that of a local witness. The event histories keep them."""

    is_hiding = True

    def filter(self, record: logging.LogRecord) -> bool:
        is_about_broker = record.name == "pairvol.events"  # logged only once, at the start
        return not self.is_hiding or is_about_broker or record.levelno > logging.WARNING


class _SiteFormatter(logging.Formatter):
    """Begins each message with the site that has logged it, because both sites share one log."""

    def __init__(self, formatter: logging.Formatter) -> None:
        super().__init__()
        self._formatter = formatter

    def format(self, record: logging.LogRecord) -> str:
        if (site := get_current_site()) and record.name != trace_output.log.name:  # a trace names its site itself
            record = copy(record)  # the event history gets the record too
            record.msg = f"site {site}: {record.msg}"
        return self._formatter.format(record)


def _check_options(options: argparse.Namespace) -> None:
    """Raise UserError for an option of ``serve`` that two sites would ignore, or whose value they cannot use."""
    for name, default in vars(parse_array_arguments([])).items():
        if getattr(options, name) == default:
            continue
        if options.quorum and name in _OPTIONS_WITHOUT_SHIMS:
            raise UserError(f"--{name} cannot be combined with --quorum", fix="omit one of them")
        if name not in _HONOURED_OPTIONS:
            raise UserError(f"--{name.replace('_', '-')} cannot be combined with --two-sites", fix="omit one of them")

    for text in options.trace or ():
        check_trace_option(text)

    if options.volume and (len(options.volume) > 1 or {",", "="}.intersection(options.volume[0])):
        raise UserError(
            f"--volume {options.volume[-1]}: --two-sites serves one volume without settings",
            fix="give only its size, as in --volume 1G; --quorum adds a quorum disk",
        )


def _start_sites(options: argparse.Namespace, directory: Path) -> ArrayPair | ActiveActivePair:
    size = str(parse_volume_option(options.volume[0], 0).size_bytes) if options.volume else None
    kind = partial(ArrayPair, witness=options.witness, fence=options.fence) if options.quorum else ActiveActivePair
    return kind(
        directory,
        size=size,
        access=_parse_access(options),
        configure=partial(_configure, options),
        portal=options.portal or (),
        trace=options.trace or (),
        broker=options.broker,
        http=options.http or (),
    )


def _parse_access(options: argparse.Namespace) -> list[AccessConfig]:
    """Return the rules of ``--access`` as if they came from a file, because ``host add`` refuses to extend options."""
    rules = [parse_access_option(text, number) for number, text in enumerate(options.access or ())]
    check_luns(rules, {0})
    return [replace(rule, origin=Origin("pairvol run")) for rule in rules]


def _configure(options: argparse.Namespace, site: str, config: ArrayConfig) -> ArrayConfig:
    """Apply the options that the sites do not take as arguments."""
    return apply_options(
        config, vars(options) | dict.fromkeys(("portal", "volume", "access", "trace", "broker", "http"))
    )
