"""Shared fixtures."""

import os
import signal
import subprocess
from collections.abc import Iterator

import pytest

import consilience

# Shells start background jobs with SIGINT ignored, which would break the Ctrl-C tests.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def space() -> Iterator[consilience.Space]:
    """Return an empty in-memory space."""
    with consilience.in_memory() as store:
        yield store["default"]


@pytest.fixture(autouse=True)
def no_model(tmp_path_factory, monkeypatch):
    """Hide the developer's own model."""
    monkeypatch.setenv("CONSILIENCE_MODEL_DIR", str(tmp_path_factory.mktemp("no-model")))


@pytest.fixture
def model(no_model, monkeypatch):
    """Return the real default model."""
    if "CONSILIENCE_TEST_MODEL" not in os.environ:
        pytest.fail("this test needs the model: set CONSILIENCE_TEST_MODEL to its directory")
    monkeypatch.setenv("CONSILIENCE_MODEL_DIR", os.environ["CONSILIENCE_TEST_MODEL"])
    return consilience.Model()


@pytest.fixture
def repository(tmp_path, monkeypatch):
    """Make git resolve https://git.example.invalid/memory.git to a local repository."""
    subprocess.run(["git", "init", "--quiet", "--bare", tmp_path / "memory.git"], check=True)
    config = tmp_path / "gitconfig"
    config.write_text(f'[url "file://{tmp_path}/"]\ninsteadOf = https://git.example.invalid/\n')
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(config))
