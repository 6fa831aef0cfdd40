"""The settings with which both sites reach their witness."""

import re
from dataclasses import asdict, replace

from storage_model.formats import Request


class WitnessSettings(Request, frozen=True):
    """The URLs of an etcd cluster, and the contents of the files with its credentials.

    With ``keep_credentials``, each field that is None keeps its current value.
    """

    endpoints: tuple[str, ...]
    keep_credentials: bool = False
    user: str | None = None
    ca: str | None = None
    certificate: str | None = None
    private_key: str | None = None
    password: str | None = None

    def applied_to(self, previous: WitnessSettings | None) -> WitnessSettings:
        """Return these settings with the credentials that they keep from ``previous``."""
        if previous is None or not self.keep_credentials:
            return replace(self, keep_credentials=False)
        given = {name: value for name, value in asdict(self).items() if value is not None}
        return replace(replace(previous, **given), keep_credentials=False)

    def __repr__(self) -> str:
        # Health and the log show this, so it has no secret, not even one in a URL.
        return ",".join(re.sub("//.*@", "//", url) for url in self.endpoints) or "none"
