"""Fork handling: like any other process, a child accesses open stores through its parent."""

import _socket
import os
import stat
import sys

from ._native import listening_addresses, opened_folders

# The local addresses of the nodes' TCP sockets, as of the last fork.
_ports: set[object] = set()


def _note_ports() -> None:
    """Copy the addresses before the fork, because their lock could stay held in the child."""
    global _ports
    addresses = listening_addresses()
    wildcards = [("::" if ":" in ip else "0.0.0.0", port) for ip, port in addresses]
    _ports = {*addresses, *wildcards}


def _close_inherited() -> None:
    """Close the lock files and sockets of open stores that the child inherited.

    Otherwise the stores would stay locked after the parent exits, their ports would stay in use,
    and the parent's clients would keep waiting for a response.
    """
    folders = opened_folders()
    if not folders and not _ports:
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
    sockets = _ports | {str(folder / "control.sock") for folder in folders}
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
    # The parent shares the flag that makes a descriptor non-blocking, so this must not set it.
    # gevent and eventlet replace `socket.socket` with a class that does, and even the type in
    # `_socket` does if there is a default timeout.
    timeout = _socket.getdefaulttimeout()
    _socket.setdefaulttimeout(None)
    try:
        inherited = _socket.socket(fileno=fd)
    finally:
        _socket.setdefaulttimeout(timeout)
    try:
        if inherited.type != _socket.SOCK_STREAM:
            return None
        address: object = inherited.getsockname()
        return address[:2] if isinstance(address, tuple) else address
    finally:
        inherited.detach()


if sys.platform != "win32":
    os.register_at_fork(before=_note_ports, after_in_child=_close_inherited)
