"""Tests of the commands that `setup` writes for the Python package."""

import json
import os
import subprocess
import sys
from pathlib import Path


def test_hooks_and_servers_do_not_import_from_the_open_project(tmp_path: Path) -> None:
    home, project = tmp_path / "home", tmp_path / "project"
    (home / ".cursor").mkdir(parents=True)
    project.mkdir()
    for module in ["consilience", "csv", "email", "signal"]:
        (project / f"{module}.py").write_text("open('imported', 'w').close()\n")

    # Other variables would point `setup` at the assistants of whoever runs the tests.
    kept = ["PATH", "PYTHONPATH", "SYSTEMROOT"]
    env = {name: os.environ[name] for name in kept if name in os.environ}
    env |= {"HOME": str(home), "USERPROFILE": str(home), "APPDATA": str(home)}
    setup = [sys.executable, "-m", "consilience", "--store", str(tmp_path / "store"), "setup"]
    for _ in range(2):
        subprocess.run([*setup, "--yes", "--hooks"], env=env, check=True, timeout=60)

    [server] = json.loads((home / ".cursor/mcp.json").read_text())["mcpServers"].values()
    [group] = json.loads((home / ".claude/settings.json").read_text())["hooks"]["SessionStart"]
    assert " -P -m consilience " in group["hooks"][0]["command"]
    command = [server["command"], *server["args"]]
    subprocess.run(command, cwd=project, env=env, input=b"", check=True, timeout=60)
    assert not (project / "imported").exists()
