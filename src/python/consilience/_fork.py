"""Fork handling: like any other process, a child accesses open stores through its parent."""

import os
import socket
import stat
import sys

from ._native import opened_folders


def _close_inherited() -> None:
    """Close the lock files and control sockets of open stores that the child inherited.

    Otherwise the stores would stay locked after the parent exits, and the parent's clients would
    keep waiting for a response.
    """
    folders = opened_folders()
    if not folders:
        return
    folders += [shared for folder in folders for shared in folder.glob("shared/*/")]
    locks = set()
    for folder in folders:
        databases = (folder / "index/db", *folder.glob("index/sled-*/db"))
        for path in (folder / "LOCK", folder / "log", *databases, *folder.glob("remotes/*/LOCK")):
            try:
                info = path.stat()
            except OSError:
                continue
            locks.add((info.st_dev, info.st_ino))
    sockets = {str(folder / "control.sock") for folder in folders}
    for entry in os.listdir("/dev/fd"):
        fd = int(entry)
        try:
            info = os.fstat(fd)
            is_lock = (info.st_dev, info.st_ino) in locks
            if is_lock or (stat.S_ISSOCK(info.st_mode) and _address(fd) in sockets):
                os.close(fd)
        except OSError:
            continue


def _address(fd: int) -> object:
    # If a default timeout is set, `socket.socket` makes the descriptor non-blocking. The parent
    # shares that flag, so clear the timeout during the call.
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


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_close_inherited)
