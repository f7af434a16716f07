"""Runs and measures the `consilience` command. Needs Linux.

The command is the release build of this repository, or the one that CONSILIENCE names.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from .measure import MEGABYTE

ROOT = Path(__file__).parents[2]
_NAME = os.environ.get("CONSILIENCE", str(ROOT / "target/release/consilience"))
PROGRAM = os.path.abspath(shutil.which(_NAME) or _NAME)


class Cost(NamedTuple):
    """The resource usage of one process."""

    seconds: float
    cpu_seconds: float
    written_bytes: int
    peak_megabytes: float
    """Linux reports at least the peak of the parent, so the measuring process must stay small."""


def command(store: Path, *arguments: str | Path) -> list[str]:
    """Return the command line that runs these arguments on a store."""
    return [PROGRAM, "--store", str(store), *map(str, arguments)]


def run(line: Sequence[str], stdin: str = "", output: Path = Path(os.devnull)) -> Cost:
    """Run a command, and return its cost. Its messages are shown only if it fails."""
    with output.open("wb") as file, tempfile.TemporaryFile() as errors:
        start = time.perf_counter()
        process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=file, stderr=errors)
        assert process.stdin
        with process.stdin:
            process.stdin.write(stdin.encode())
        try:
            return wait(process, start)
        except subprocess.CalledProcessError as error:
            errors.seek(0)
            error.add_note(errors.read().decode())
            raise


def wait(process: subprocess.Popen[bytes], start: float) -> Cost:
    """Wait for a process to succeed. The duration counts from `start`, on `time.perf_counter`."""
    _, status, usage = os.wait4(process.pid, 0)
    duration = time.perf_counter() - start
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    cpu_seconds = usage.ru_utime + usage.ru_stime
    return Cost(duration, cpu_seconds, usage.ru_oublock * 512, usage.ru_maxrss * 1024 / MEGABYTE)


def ask(store: Path, *arguments: str) -> Any:
    """Run a command, and return its JSON output."""
    line = command(store, "--json", *arguments)
    return json.loads(subprocess.run(line, check=True, capture_output=True).stdout)


@contextmanager
def serve(store: Path, *arguments: str | Path, port: int = 0) -> Iterator[subprocess.Popen[bytes]]:
    """Run `serve` on the loopback interface. It prints a line once it is listening."""
    address = f"/ip4/127.0.0.1/tcp/{port}"
    line = command(store, "--json", "serve", "--no-mdns", "--listen", address, *arguments)
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout
            if not process.stdout.readline():
                raise subprocess.CalledProcessError(process.wait(), line)
            yield process
        finally:
            process.terminate()


def isolate() -> None:
    """Restart this program in a new network namespace, whose loopback has the MTU of Ethernet."""
    if "BENCHES_ISOLATED" not in os.environ:
        os.environ["BENCHES_ISOLATED"] = "1"
        shell = ["sh", "-c", 'ip link set lo up mtu 1500 && exec "$@"', "sh"]
        os.execvp("unshare", ["unshare", "-rn", *shell, sys.executable, *sys.orig_argv[1:]])


def received_bytes() -> int:
    """Return the bytes that have passed the loopback interface, with all headers."""
    return int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])


def require_model() -> None:
    """Exit unless a model is installed, because searches would then only match words."""
    if not json.loads(subprocess.check_output([PROGRAM, "model", "--json"]))["installed"]:
        raise SystemExit(f"no model is installed: run `{PROGRAM} model install`")


def hide_model() -> None:
    """Hide the installed model from all later commands, which would embed texts with it."""
    os.environ["CONSILIENCE_MODEL_DIR"] = str(ROOT / "target/no-model")


@contextmanager
def scratch() -> Iterator[Path]:
    """Create a temporary directory."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


def write_lines(path: Path, values: Iterable[object]) -> None:
    """Write a file of JSON lines."""
    with path.open("w", encoding="utf-8") as file:
        file.writelines(f"{json.dumps(value)}\n" for value in values)


def megabytes(files: Iterable[Path]) -> float:
    """Return the total size of these files."""
    return sum(path.stat().st_size for path in files) / MEGABYTE
