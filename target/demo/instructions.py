"""The instructions that ``pairvol demo --keep`` prints for the user's own commands and initiator. [IO]"""

import shutil
import sys
from pathlib import Path

from storage_model.options.address import Address
from storage_model.shell import format_command
from target.demo.sites import DATA, QUORUM, DemoSite, Sites


def print_instructions(sites: Sites, *, has_quorum_disk: bool) -> None:
    """Print sample commands for the running sites, the logins of their hosts, and the addresses of the web UIs."""
    berlin = _format_program(sites.berlin)
    luns = ", ".join(f"{volume.lun} is {volume.name}" for volume in (QUORUM, DATA))
    transcript = sites.transcript

    transcript.begin_section(
        "Both sites stay up",
        "The demo's hosts have logged out. Run any command in another terminal; host add admits your initiator:",
    )
    transcript.print_commands(
        f"{berlin} status",
        f"{_format_program(sites.paris)} events",
        f"{berlin} host add iqn.2026-11.org.example:mine --volume data",
        *([f"{berlin} pair unfence cluster --accept data:cluster"] if has_quorum_disk else []),
    )

    transcript.print("", f"Or log in as one of the demo's hosts, through its shim. LUN {luns}.")
    for site in sites.both:
        address = Address(*site.portal.address)
        url = f"iscsi://{site.account.user}%{site.account.secret}@{address}/{site.portal.target_name}"
        transcript.print_commands(format_command("iscsi-inq -i {} {}", site.initiator_name, f"{url}/{QUORUM.lun}"))
    transcript.print(
        "These are libiscsi's URLs, with CHAP_USER%CHAP_SECRET before the @. The initiator name must be the one shown.",
        "",
        f"Web UI: {sites.berlin.web_ui} (berlin), {sites.paris.web_ui} (paris)",
        f"Press Ctrl-C to stop both sites and delete {sites.berlin.array.directory}, which has their volumes and logs.",
    )


def _format_program(site: DemoSite) -> str:
    """Return ``pairvol -a DIRECTORY``, with the program's path unless the shell finds this installation by name."""
    program = Path(sys.argv[0]).resolve()
    on_path = shutil.which("pairvol")
    if program.suffix == ".py":
        words = [sys.executable, "-m", "target"]
    elif on_path and Path(on_path).resolve() == program:
        words = ["pairvol"]
    else:
        words = [str(program)]
    return format_command("{:option} -a {}", words, site.array.state)
