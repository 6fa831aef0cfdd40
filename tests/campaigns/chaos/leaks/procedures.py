"""The operator's work during the leak check."""

from typing import NamedTuple


class Procedure(NamedTuple):
    """Arguments of ``pairvol``, in which ``{site}`` is a random site, and ``{round}`` and ``{size}`` grow each round.

    A fault may interrupt ``commands``. The operator then repeats the failed one after the repair, as the guides say.
    """

    name: str
    commands: tuple[str, ...]


_SPARE_HOST = "iqn.1993-08.org.debian:spare"

PROCEDURES = (
    Procedure("inspect", ("status -v", "events --since 5min", "host list", "snapshot list", "backup list", "job list")),
    Procedure("swap", ("pair swap shop --to {site}",)),
    Procedure("split", ("pair split shop", "pair resync shop --wait")),
    Procedure("verify", ("volume verify shop", "volume verify logs")),
    Procedure("grow", ("volume grow db {size}",)),
    Procedure("rekey", ("site rekey link",)),
    Procedure("back up", ("backup run shop --accept snapshots:shop", "backup verify files")),
    Procedure("reload", ("config reload", "token add script{round}", "token remove script{round}")),
    Procedure(
        "snapshot",
        (
            "snapshot create shop manual{round} --site {site}",
            f"host add {_SPARE_HOST}",
            f"snapshot export shop manual{{round}} --site {{site}} --host {_SPARE_HOST}",
            "snapshot unexport shop manual{round} --site {site} --force",
            f"host remove {_SPARE_HOST} --force",
            "snapshot delete shop manual{round} --site {site} --force",
        ),
    ),
    Procedure(
        "volume",
        (
            "volume add scratch{round} 64M --active-active",
            "volume grow scratch{round} 128M",
            "volume set scratch{round} --active-passive --force",
            "volume remove scratch{round} --erase --force",
        ),
    ),
)
