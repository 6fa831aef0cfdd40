"""The group to which Kubernetes gives a pod's volume. [IO]

At each mount with ``fsGroup``, all files get that group and its access, and all directories the set-group-ID bit. The
pod's user cannot undo that, because root owns the volume.
"""

import grp
import os
import pwd
import stat
from contextlib import suppress


def has_pod_group(directory: os.stat_result) -> bool:
    """Return True if a directory is set up in that way, for a group that has this process but no other user."""
    gid = directory.st_gid
    if not directory.st_mode & stat.S_ISGID or gid not in (os.getegid(), *os.getgroups()):
        return False

    if any(user.pw_gid == gid and user.pw_uid not in (0, os.geteuid()) for user in pwd.getpwall()):
        return False
    try:
        group = grp.getgrgid(gid)
    except KeyError:
        return True  # the container's image does not know the number

    # A directory service may not list the members of a shared group, so only a user's own group counts.
    with suppress(KeyError):
        own_name = pwd.getpwuid(os.geteuid()).pw_name
        return group.gr_name == own_name and set(group.gr_mem) <= {own_name}
    return False
