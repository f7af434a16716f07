"""One set of sharing scenarios, which must end alike through the command line and Python."""

import json
import subprocess
import sys

import pytest

import consilience

URL = "https://git.example.invalid/memory.git"

pytestmark = pytest.mark.usefixtures("repository")


class Machine:
    """A store that is open only during each step. Subclasses run the workflows."""

    def __init__(self, directory):
        self.directory = directory
        self.name = directory.name
        self.remember(f"Is private to {self.name}")

    def offline(self):
        return consilience.open(self.directory, connect=False)

    def online(self):
        return consilience.open(self.directory)

    def remember(self, text, shared=None):
        with self.offline() as store:
            consilience.Memory(store, shared=shared).remember(text, about="Billing")

    def facts(self, shared=None):
        """Return the author of each text."""
        with self.offline() as store:
            facts = consilience.Memory(store, shared=shared).facts()
            return {fact.text: fact.author for fact in facts}

    def remotes(self):
        with self.offline() as store:
            return store.remotes()

    def shared_memories(self):
        with self.offline() as store:
            return store.shared_memories()


class CommandLine(Machine):
    Error = subprocess.CalledProcessError

    def run(self, *arguments):
        command = [sys.executable, "-m", "consilience", "--store", self.directory, "--json"]
        return subprocess.check_output([*command, *arguments], text=True, timeout=120)

    def share(self, name):
        return json.loads(self.run("share", name, "--as", self.name, "--yes"))["ticket"]

    def invite(self):
        return json.loads(self.run("invite"))["ticket"]

    def join(self, ticket, replace=False):
        self.run("join", ticket, "--yes", *(["--replace"] if replace else []))

    def join_shared(self, ticket):
        self.run("join", ticket, "--as", self.name, "--yes")

    def add_remote(self, location, shared=None):
        self.run("remote", "add", location, "--yes", *(["--memory", shared] if shared else []))

    def sync(self):
        self.run("sync")


class Python(Machine):
    Error = consilience.Error

    def share(self, name):
        with self.online() as store:
            return store.share(name, member=self.name)

    def invite(self):
        with self.online() as store:
            return store.invite()

    def join(self, ticket, replace=False):
        with self.online() as store:
            if store.join(ticket, leave=replace, accept_remote=True):
                store.wait_in_sync()

    def join_shared(self, ticket):
        with self.online() as store:
            store.join_shared(ticket, member=self.name, accept_remote=True)

    def add_remote(self, location, shared=None):
        with self.offline() as store:
            store.add_remote(location, shared=shared)

    def sync(self):
        with self.offline() as store:
            store.sync_remotes()


@pytest.fixture(params=[CommandLine, Python])
def machine(request, tmp_path):
    """Return a function that creates a machine with one private fact."""
    return lambda name: request.param(tmp_path / name)


def test_a_team_syncs_only_its_memory_through_git(machine):
    ada, ben = machine("ada"), machine("ben")
    ada.share("team")
    ada.add_remote(URL, "team")
    ada.remember("Deploys on Tuesdays", "team")
    ben.join_shared(ada.share("team"))
    assert ben.facts("team") == {"Deploys on Tuesdays": "ada"}

    ben.remember("Bills in euros", "team")
    ben.sync()
    ada.sync()
    assert ada.facts("team") == {"Deploys on Tuesdays": "ada", "Bills in euros": "ben"}
    assert list(ben.facts()) == ["Is private to ben"]


def test_a_ticket_brings_all_memories_after_its_issuer_has_gone_offline(machine):
    laptop, desktop = machine("laptop"), machine("desktop")
    laptop.add_remote(URL)
    laptop.share("team")
    laptop.remember("Deploys on Tuesdays", "team")
    laptop.remember("Was written after the last sync")

    desktop.join(laptop.invite())
    assert "Was written after the last sync" in desktop.facts()
    assert desktop.facts("team") == {"Deploys on Tuesdays": "laptop"}


def test_joining_another_cluster_keeps_shared_memories_and_leaves_remotes_behind(machine):
    laptop, desktop = machine("laptop"), machine("desktop")
    desktop.share("team")
    desktop.add_remote(URL)
    with laptop.online():
        ticket = laptop.invite()
        with pytest.raises(desktop.Error):
            desktop.join(ticket)
        assert (desktop.remotes(), list(laptop.facts())) == ([URL], ["Is private to laptop"])
        desktop.join(ticket, replace=True)

    assert laptop.shared_memories() == ["team"]
    assert desktop.remotes() == laptop.remotes() == []
    assert desktop.facts().keys() == laptop.facts().keys()


def test_a_refused_request_attaches_nothing(machine):
    ada, ben = machine("ada"), machine("ben")
    ticket = ada.invite()
    with pytest.raises(ben.Error):
        ben.join_shared(ticket)
    with pytest.raises(ben.Error):
        ben.share("personal")
    assert ben.shared_memories() == []
