"""Tests of syncing with nodes that run `consilience serve`."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import consilience

PYTHON_README = Path(__file__).parents[2] / "src/python/README.md"
README = Path(__file__).parents[2] / "README.md"
COMMAND = [sys.executable, "-m", "consilience"]
LOCAL = ["/ip4/127.0.0.1/tcp/0"]


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Path]:
    """Serve a store in another process, and return its directory."""
    folder = tmp_path / "other"
    options = ["--store", str(folder), "serve", "--listen", *LOCAL, "--no-mdns"]
    with subprocess.Popen([*COMMAND, *options], stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        assert json.loads(server.stdout.readline())["listen"]
        yield folder
        server.terminate()


def command(folder: Path, *arguments: str) -> str:
    """Run a command on a store."""
    command = [*COMMAND, "--store", str(folder), *arguments]
    return subprocess.check_output(command, text=True, timeout=60).strip()


def test_two_nodes_have_the_same_patterns(tmp_path: Path, other: Path) -> None:
    command(other, "observe", "there", "--text", "from the command line")
    with consilience.open(tmp_path / "store", connect=False) as store:
        space = store["default"]
        space.observe("here", text="from Python")
        with pytest.raises(consilience.NotConnectedError, match="not connected"):
            store.peers()
        store.connect(name="python", listen=LOCAL, mdns=False)
        changes = space.watch(space.cursor(), timeout=60)
        peer = store.join(command(other, "invite"))
        store.wait_in_sync()
        change = next(changes)
        assert isinstance(change, consilience.Change.Updated)
        assert change.pattern.text == "from the command line"
        assert json.loads(command(other, "get", "here", "--json"))["text"] == "from Python"
        [found] = store.peers()
        assert (found.id, found.state) == (peer, "in sync")
        with pytest.raises(TimeoutError):
            store.wait_in_sync(0)
        with pytest.raises(consilience.InvalidError, match="ticket"):
            store.join("not a ticket")


@pytest.mark.filterwarnings("error")
def test_joining_warns_before_it_passes_on_erasures(tmp_path: Path, other: Path) -> None:
    with consilience.open(tmp_path / "store", connect=False) as store:
        store["default"].observe("door", text="The code is 4711.")
        store["default"].erase(["door"])
        store.connect(listen=LOCAL, mdns=False)
        with pytest.raises(UserWarning, match="recent erasures"):
            store.join(command(other, "invite"))
        assert store.peers() == []


def test_joining_logs_what_it_uploads_once(tmp_path, other, caplog):
    with consilience.open(tmp_path / "store", connect=False) as store:
        store["diary"].observe("door", text="The code is 4711.")
        store.connect(listen=LOCAL, mdns=False)
        for _ in range(2):
            store.join(command(other, "invite"))
    assert caplog.text.count("every node of the cluster: diary (1 pattern)") == 1


def examples(document: Path) -> list[str]:
    return re.findall(r"```python\n(.*?)```", document.read_text(encoding="utf-8"), re.DOTALL)


def test_the_example_of_the_project_works(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    [example] = examples(README)
    exec(example)
    assert capsys.readouterr().out == "Prefers metric units\n"


def test_the_examples_of_the_package_print_what_they_claim(tmp_path, other, model):
    for number, example in enumerate(examples(PYTHON_README)):
        directory = tmp_path / str(number)
        directory.mkdir()
        ticket = command(other, "invite") if "input(" in example else ""
        program = [sys.executable, "-W", "error::UserWarning:__main__", "-c", example]
        output = subprocess.check_output(
            program, cwd=directory, input=ticket, text=True, timeout=300
        )
        for expected in re.findall(r"print\(.*\)  # (.*)", example):
            assert expected.removesuffix("…") in output, example


def test_the_short_script_works_while_its_peer_is_offline(tmp_path):
    with consilience.open(tmp_path / "peer", connect=False) as peer:
        peer.connect(listen=LOCAL, mdns=False)
        with consilience.open(tmp_path / "memories", connect=False) as store:
            store.connect(listen=LOCAL, mdns=False)
            store.join(peer.invite())
    [example] = [example for example in examples(PYTHON_README) if "suppress" in example]
    subprocess.run([sys.executable, "-c", example], cwd=tmp_path, check=True, timeout=60)
    assert "green tea" in command(tmp_path / "memories", "get", "tea")


def test_the_examples_of_the_package_pass_a_strict_type_check(tmp_path):
    for number, example in enumerate(examples(PYTHON_README)):
        (tmp_path / f"example_{number}.py").write_text(example, encoding="utf-8")
    subprocess.run([sys.executable, "-m", "mypy", "--strict", tmp_path], check=True)


def test_the_package_installs_the_full_cli(tmp_path: Path) -> None:
    script = Path(sys.executable).with_name("consilience")
    assert subprocess.check_output([script, "--version"]).startswith(b"consilience 0.")
    assert subprocess.call([script, "--store", tmp_path / "none", "ls"]) == 10
    assert str(sys.executable) in command(tmp_path, "service", "--systemd")
    memory = subprocess.Popen(
        [script, "mcp"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | {"XDG_DATA_HOME": str(tmp_path)},
    )
    client = {"protocolVersion": "2025-06-18", "capabilities": {}}
    client["clientInfo"] = {"name": "test", "version": "1"}
    request = {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": client}
    answer, _ = memory.communicate(json.dumps(request).encode() + b"\n", timeout=60)
    assert json.loads(answer)["result"]["serverInfo"]["name"] == "consilience"
    assert memory.returncode == 0
    with consilience.open(tmp_path / "consilience", connect=False) as store:
        assert store.spaces() == ["default"]
