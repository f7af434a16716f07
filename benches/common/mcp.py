"""A minimal MCP client."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager


class Client:
    """Talks to a server on stdio."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        """Perform the handshake."""
        self.process = process
        client = {"name": "bench", "version": "1"}
        self.request("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client)
        self.send(method="notifications/initialized")

    def send(self, **message: object) -> None:
        """Send one message."""
        print(json.dumps({"jsonrpc": "2.0", **message}), file=self.process.stdin, flush=True)

    def request(self, method: str, **params: object) -> None:
        """Send a request, and wait until it has succeeded."""
        self.send(id=1, method=method, params=params)
        for line in self.process.stdout or []:
            response = json.loads(line)
            if "id" in response:
                if "error" in response or response["result"].get("isError"):
                    raise RuntimeError(line)
                return
        raise RuntimeError("the server has exited")

    def call(self, tool: str, **arguments: object) -> float:
        """Call a tool, and return how long it took in milliseconds."""
        start = time.perf_counter()
        self.request("tools/call", name=tool, arguments=arguments)
        return (time.perf_counter() - start) * 1000


@contextmanager
def connect(line: list[str], **environment: str) -> Iterator[Client]:
    """Run a server, with additional environment variables."""
    with subprocess.Popen(
        line,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=os.environ | environment,
        text=True,
    ) as process:
        yield Client(process)
        process.communicate()
