"""The tables of management commands, and of the steps that a command may run at the peer. [IO]"""

from target.management import configuration, hosts, link, monitoring, site, snapshots, witness
from target.management.context import Command
from target.management.volume import add, grow, remove, replace, steps

COMMANDS: dict[str, Command] = {
    "config show": Command(configuration.show_config, is_read_only=True),
    "events": Command(monitoring.list_events, is_read_only=True),
    "health": Command(monitoring.report_health, is_read_only=True),
    "link move": Command(link.move),
    "link reconnect": Command(link.reconnect),
    "link rekey": Command(link.rekey),
    "profile": Command(configuration.build_profile, local_only=True, is_read_only=True),
    "portal set": Command(configuration.set_portals),
    "reload": Command(configuration.reload),
    "site replace": Command(site.replace_site, local_only=True),
    **snapshots.COMMANDS,
    "volume add": Command(add.add_volume),
    "volume grow": Command(grow.grow_volume),
    "volume list": Command(remove.list_volumes, is_read_only=True),
    "volume remove": Command(remove.remove_volume),
    "volume replace": Command(replace.replace_volume),
    **hosts.COMMANDS,
    "witness set": Command(witness.set_witness, local_only=True),
}

PEER_STEPS: dict[str, Command] = {
    "array.read": Command(monitoring.read_report, is_read_only=True),
    "events.read": Command(monitoring.read_events, is_read_only=True),
    **link.STEPS,
    **snapshots.STEPS,
    "volume.check_source": Command(replace.check_source, is_read_only=True),
    "volume.replace": Command(replace.replace_for_peer),
    **steps.STEPS,
    **grow.STEPS,
    "profile.read": Command(configuration.read_account, is_read_only=True),
    **hosts.PEER_STEPS,
    **witness.STEPS,
}
