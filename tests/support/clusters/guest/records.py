"""records.py FILE LOG: append numbered records to FILE, and "NUMBER TIME" to LOG after each fsync.

LOG also gets "# TIME started" at each start, and "# TIME ERROR" after an I/O error.
FILE is locked during each append, so that several hosts can share it on a cluster file system.
"""

import fcntl
import os
import socket
import sys
import time

LENGTH = 512
PAUSE_SECONDS = float(os.environ.get("PAUSE_SECONDS", "0.2"))


def main() -> None:
    """Append records until an I/O error occurs, then log the error and exit."""
    path, log_path = sys.argv[1:]
    log = os.open(log_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(log, f"# {time.time():.3f} started\n".encode())
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
        while True:
            fcntl.flock(file, fcntl.LOCK_EX)
            number = os.fstat(file).st_size // LENGTH
            os.write(file, f"{number} {socket.gethostname()}".ljust(LENGTH - 1).encode() + b"\n")
            os.fsync(file)
            os.write(log, f"{number} {time.time():.3f}\n".encode())
            fcntl.flock(file, fcntl.LOCK_UN)
            time.sleep(PAUSE_SECONDS)
    except OSError as error:
        os.write(log, f"# {time.time():.3f} {error}\n".encode())
        sys.exit(1)


main()
