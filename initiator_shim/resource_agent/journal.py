"""The log of the resource agents, which ``journalctl -t pairvol-quorum`` shows. [IO]"""

import os
import syslog

from storage_model.quoting import escape_controls


def info(text: str) -> None:
    _write(syslog.LOG_INFO, text)


def warn(text: str) -> None:
    _write(syslog.LOG_WARNING, text)


def _write(priority: int, text: str) -> None:
    resource = os.environ.get("OCF_RESOURCE_INSTANCE", "quorum")
    syslog.openlog("pairvol-quorum", facility=syslog.LOG_DAEMON)
    syslog.syslog(priority, escape_controls(f"resource {resource}: {text}"))
