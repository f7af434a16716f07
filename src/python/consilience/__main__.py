"""Entry point of the `consilience` command."""

import signal
import sys

from ._native import run_command


def main() -> None:
    """Run the command, and exit the process with its exit code."""
    # Python's own handler would defer Ctrl-C until Python code runs again.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    # Assistants run this command line in the open project. Without -P, Python would import the
    # project's own modules, such as `email.py`, instead of those of the standard library.
    run_command([sys.executable, "-P", "-m", "consilience"], sys.argv[1:])


if __name__ == "__main__":
    main()
