"""The words of other storage software, and their meaning in ``pairvol``. They only select advice. [IO]"""

from typing import NamedTuple

from target.cli.table import CCI_NAMES


def _invert(synonyms: dict[str, str]) -> dict[str, str]:
    return {word: meaning for meaning, words in synonyms.items() for word in words.split()}


NOUN_SYNONYMS = _invert(
    {
        "volume": "v vol lv lun logicalunit disk device resource res r rd vd dataset zvol backstore fileio block"
        " ramdisk",
        "host": "acl initiator client account auth chap user igroup session",
        "snapshot": "snap",
        "backup": "repo repository vault archive",
        "pair": "mirror replica replication drbd",
        "site": "node n cluster peer controller satellite",
        "witness": "tiebreaker arbiter quorum",
        "config": "configuration",
        "job": "task",
        "target": "iscsi tpg",
        "pool": "vg pv zpool storage sp",
        "group": "rg cg",
        "encryption": "luks key",
        "remote": "s3 bucket",
    }
)
"""The noun for each of its synonyms. A noun that has no commands is a key of ``CONCEPTS``."""

CONCEPTS = {
    "target": "a site is one iSCSI target, which pairvol init or pairvol serve creates; pairvol volume add adds a LUN,"
    " pairvol host add admits an initiator, and pairvol status shows the target",
    "pool": "there are no pools; pairvol site set --store chooses the place of new volumes, pairvol volume add --file"
    " uses a particular file or device, and pairvol volume list shows the used space",
    "group": "pairvol volume add and pairvol volume set put a volume into a consistency group with --group, and"
    " pairvol volume list shows the groups",
    "portal": "pairvol site set --portal ADDRESS:PORT ... replaces all addresses at which hosts log in, so also give"
    " the current ones that are to stay, which pairvol site list shows",
    "remote": "backups go only to a vault, which is another pairvol array, and not to S3 or other storage; pairvol init"
    " --vault sets one up, and pairvol backup add sends a volume to it",
    "encryption": "pairvol has no encryption that protects stored data or iSCSI traffic; put the volume's store, or the"
    " vault's state directory, on an encrypted device such as LUKS",
}

VERB_SYNONYMS = {
    word: tuple(verbs.split())
    for verbs, words in {
        "add create grant": "add create new make mk spawn define",
        "create run": "take now",
        "remove delete cancel revoke": "remove delete destroy rm del drop",
        "list show": "list ls l show info display get describe dump cat",
        "status list": "status state",
        "set": "set modify change edit update alter configure convert enable disable",
        "grow": "grow resize extend expand enlarge set-size",
        "move": "move migrate",
        "restore": "restore rollback revert recover merge",
        "verify check": "verify check scrub fsck validate",
        "export": "export mount",
        "unexport": "unexport unmount umount",
        "split": "split suspend pause disconnect",
        "resync reconnect": "resync resume sync connect invalidate",
        "swap": "swap switch switchover secondary demote",
        "reload": "reload adjust",
        "cancel": "cancel kill abort",
        "serve": "start up",
    }.items()
    for word in words.split()
}
"""The verbs that each word can mean. Those that the noun has are advised."""

_RETENTION = (
    "backup vault --keep at the vault to set the retention of recovery points, or pairvol snapshot schedule --every"
    " --keep for snapshots; nothing needs pruning, because old ones expire when new ones arrive"
)
_CLONE = (
    "snapshot export for a writable view of a snapshot, which cannot become a new volume, or pairvol backup restore"
    " --as NEW for a new volume from a recovery point"
)
_HOLD = (
    "backup run for a held recovery point of the current data; a snapshot cannot be held, and the array deletes"
    " snapshots if space runs out"
)
_PRIMARY = "pair swap; only if the other site is lost, use pairvol pair takeover"
_REPLICATE = "volume set NAME --active-active or --active-passive"
_RESOURCE = (
    "volume add with --active-active or --active-passive, which also replicates an existing local volume; without"
    " either, a volume has no replica"
)
_SMALLER = "volume add with the smaller size, and copy the data at a host, because a volume cannot shrink"

REPLACEMENTS = {
    "watch": "status --watch",
    "version": "--version",
    "stop": "job cancel for a job, pairvol pair split for replication, or pairvol backup remove for backups; to stop"
    " the array, press Ctrl-C in pairvol serve, or run systemctl stop pairvol",
    **dict.fromkeys(("log", "logs", "history", "error", "errors"), "events"),
    **dict.fromkeys(("df", "du", "stats"), "status for the space of volumes, or pairvol backup list for backups"),
    "schedule": "snapshot schedule for snapshots at the sites, or pairvol backup add for copies at a vault",
    **dict.fromkeys(("save", "saveconfig"), "config show to see the configuration; each command saves its own change"),
    **dict.fromkeys(("primary", "failover"), _PRIMARY),
    "failback": "pair resync, and then pairvol pair swap at the site that is to be the primary",
    **dict.fromkeys(("shrink", "reduce"), _SMALLER),
    "volume rename": "volume add with the new name, and copy the data at a host, because a volume cannot be renamed",
    "clone": _CLONE,
    **dict.fromkeys(("map", "bind", "attach", "share", "allow"), "host add IQN --volume NAME"),
    **dict.fromkeys(("unmap", "unbind", "detach", "unshare"), "host remove IQN --volume NAME"),
    "lun add": "host add IQN --volume NAME to map an existing volume, whose LUN is the same for all hosts, or"
    " pairvol volume add for a new volume",
    **dict.fromkeys(("resource add", "res add", "r add", "rd add"), _RESOURCE),
    "ramdisk add": "volume add for a volume in a file; only pairvol serve --volume SIZE keeps one in memory",
    "lun remove": "host remove IQN --volume NAME to unmap a volume, or pairvol volume remove to stop serving it",
    **dict.fromkeys(("forget", "prune", "expire"), _RETENTION),
    "snapshots list": "snapshot list (the snapshots at the sites) or pairvol backup list (the recovery points at a"
    " vault)",
    **dict.fromkeys(("snapshot hold", "snapshot protect", "snapshot lock"), _HOLD),
    "backup export": "backup promote --as NEW at the vault, or pairvol backup restore --as NEW, and give the new volume"
    " to a host, because a recovery point cannot be mounted",
    **dict.fromkeys(("send", "ship"), f"backup add for copies at a vault, or pairvol {_REPLICATE} for a replica"),
    **dict.fromkeys(("receive", "recv"), "backup restore"),
    **dict.fromkeys(("replicate", "pair add"), _REPLICATE),
    "import": "volume add --from IMAGE",
    "volume replace": "volume move",
    "volume promote": _PRIMARY,
    "pair promote": _PRIMARY,
    "pair remove": "pair split to suspend replication, or pairvol volume set NAME --local to end it",
    "pair set": "volume set",
    "pair list": "status",
    "pair status": "status",
    "backup init": "init SITE --vault on the vault's machine, and then pairvol backup add",
    "backup set": "backup add to change the schedule, or pairvol backup vault to change the retention",
    "site add": "join on the new machine, with the token from pairvol site token; there are at most two sites, so a"
    " third machine can only be a vault or the witness",
    "witness add": "witness set",
    "witness list": "status",
    "witness status": "status",
    "token list": "site list --credentials",
    "token revoke": "token remove",
    "config profile": "token add NAME",
    "config set": "volume set, host set, site set or witness set, or edit the --config file and run config reload",
    **{name: f"cci {name}" for name in CCI_NAMES},
    **{name: f"cci pair{name}" for name in ("volchk", "curchk", "evtwait")},
}
"""The advice for a verb, or a noun and a verb, for which no command is a mere synonym.

The noun may be a word of other software. The first command of an advice is explained in detail, unless the user's
options fit another one better.
"""

USUAL_COMMANDS = {"snapshot": ["snapshot create"], "backup": ["backup add", "backup run"]}
"""The advice for a noun that other software uses as a verb."""


class Topic(NamedTuple):
    """One purpose for which other software has options."""

    pattern: str
    """A regular expression for the names of those options, in lower case and with hyphens between words."""
    arguments: str
    """The options and positional arguments that serve the purpose in some command of pairvol."""
    letters: str = ""
    """Short options. They have many meanings, so they count only if the command has one of ``arguments``."""
    note: str = ""
    otherwise: str = ""
    """The advice for a command that has none of ``arguments``. By default, the commands that have one are named."""


DESTINATION = Topic(
    r"^(target|dest|destination|to-resource|new-name)$",
    "--as --to --target-name",
    otherwise="only pairvol backup restore --as and pairvol snapshot export provide old data without overwriting the"
    " volume",
)

TOPICS = (
    Topic(
        r"dry|^(n|no-?op|no-?act|test|simulate|pretend|preview|plan|what-?if|check(-only)?)$",
        "--dry-run",
        letters="t",
        otherwise="this command has no dry run, so anything that it changes takes effect at once",
    ),
    Topic(
        r"replica|mirror|copies|redundan|place|^(raid.*|ha|drbd|sync|synchronous|protocol|nodes|.*two-primaries)$",
        "--active-active --active-passive --two-sites",
        letters="m",
        note="replication is synchronous, with one replica at each of two sites; pairvol backup add keeps more copies",
        otherwise="pairvol volume add and pairvol volume set replicate a volume with --active-active or"
        " --active-passive",
    ),
    Topic(r"crypt|luks|cipher|passphrase|^key-?(format|location|file)$", "", note=CONCEPTS["encryption"]),
    Topic(
        r"read-?only|write-?protect|^(ro|permissions?|immutable)$",
        "--read-only --write-protected",
        letters="rp",
        otherwise="use --read-only with pairvol host add, host set or snapshot export, or --write-protected with"
        " pairvol volume add",
    ),
    Topic(r"mutual|outgoing|bidirectional", "--mutual --mutual-user --mutual-secret-file"),
    Topic(
        r"^(?!mutual|outgoing).*(chap|auth|user|account|credential)",
        "--chap-user --chap-secret-file --user --access",
        otherwise="CHAP is a setting of a host: pairvol host add requires it by default, and takes --chap-user and"
        " --chap-secret-file",
    ),
    Topic(
        r"^(?!mutual|outgoing).*(pass(word|wd|$)|secret)",
        "--chap-secret-file --password-file --broker-password-file --access",
        note="a secret is read from a file, because other users can see a command line",
        otherwise="pairvol host add takes a host's --chap-secret-file; a vault has a token instead of a password, and"
        " does not encrypt its data",
    ),
    Topic(
        r"^keep($|-(last|within|local|remote|.*ly$))|retain|retention",
        "--keep",
        note="one list has all rules, such as --keep 12,7d,4w for the last 12, 7 daily and 4 weekly ones, or all:30d"
        " for everything from 30 days; pairvol snapshot schedule --keep applies only to snapshots, and pairvol backup"
        " vault --keep only to backups",
        otherwise="set a retention with --keep of pairvol snapshot schedule or pairvol backup vault",
    ),
    Topic(
        r"quota",
        "--quota",
        otherwise="a volume has no quota besides its size, and its snapshots have none; only pairvol backup vault and"
        " pairvol snapshot export have --quota",
    ),
    Topic(r"thick|reserv|prealloc|^(fat|no-?sparse|no-?thin)$", "--full"),
    Topic(r"^(thin|sparse|thin-?pool)$", "", note="a volume is thin by default, unless it is added with --full"),
    Topic(r"^(vol-?|virtual-?)?size$|^(extents|capacity)$", "SIZE", letters="LV", otherwise="use pairvol volume grow"),
    Topic(r"^(vol-?)?(block|sector)-?size$|^bs$", "--block", letters="b"),
    Topic(r"^(volume|vol|(from-)?resource|dataset|lv|name)$", "NAME --volume", letters="n"),
    Topic(
        r"^(snap|(from-)?snapshot|name|tag)$", "SNAPSHOT POINT", otherwise="pairvol snapshot create takes a snapshot"
    ),
    Topic(r"^(initiator(-name)?|iqn|wwn|host|client)$", "IQN --host"),
    Topic(r"^(initiator-address|ip|subnet|network|allow)$", "--address", letters="I"),
    Topic(r"^(mapped-)?luns?$", "--lun --volume"),
    Topic(r"^(backing-store|file-or-dev|dev|device|disk|path)$", "--file", letters="b"),
    Topic(r"pool$|^(vg|tid|targetname)$", "", note="there are no pools, and each site is one iSCSI target"),
    Topic(r"^(repo|repository|remote)$", "--vault TOKEN", letters="r"),
    DESTINATION,
    Topic(r"^(schedule|cron|interval|frequency|hourly|daily|weekly)$", "--every --at --interval"),
    Topic(r"limit|bandwidth|rate$", "RATE --rate --background-rate"),
    Topic(r"^(site|node)$", "SITE --site --near", otherwise="run the command at that site, or select it with -a"),
    Topic(r"^(all|recursive)$", "", note="a list is complete by default, and a group's name selects all its volumes"),
    Topic(r"^(faulty|failed|unhealthy|degraded)$", "", note="pairvol health reports only the problems"),
    Topic(r"discard-my-data", "--from", note="--from names the site whose data is kept"),
    Topic(r"^(follow|watch|tail)$", "--follow --watch", letters="fw"),
    Topic(r"^(yes|assume-?yes|confirm)$", "--accept", letters="fy", note="--dry-run lists the confirmations"),
    Topic(r"^(output|(report-?)?format|yaml|csv|machine-readable|parse?able)$", "--json", letters="oH"),
)
