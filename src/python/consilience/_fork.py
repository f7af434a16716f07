"""After a fork, the child uses the open stores of its parent as other processes do: through the parent."""

import os
import socket
import stat

from ._native import opened_folders


def _let_go() -> None:
    """Close the locks and sockets of open stores, which the child has inherited.

    Otherwise the stores stay locked when the parent ends, and its callers wait for an answer.
    """
    folders = opened_folders()
    if not folders:
        return
    locks = set()
    for folder in folders:
        for name in ("LOCK", "index/db"):
            try:
                found = (folder / name).stat()
            except OSError:
                continue
            locks.add((found.st_dev, found.st_ino))
    sockets = {str(folder / "control.sock") for folder in folders}
    for entry in os.listdir("/dev/fd"):
        fd = int(entry)
        try:
            found = os.fstat(fd)
            is_lock = (found.st_dev, found.st_ino) in locks
            if is_lock or (stat.S_ISSOCK(found.st_mode) and _address(fd) in sockets):
                os.close(fd)
        except OSError:
            continue


def _address(fd: int) -> object:
    # With a default timeout, Python would make the socket non-blocking, also for the parent.
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        inherited = socket.socket(fileno=fd)
    finally:
        socket.setdefaulttimeout(timeout)
    try:
        return inherited.getsockname()
    finally:
        inherited.detach()


os.register_at_fork(after_in_child=_let_go)
