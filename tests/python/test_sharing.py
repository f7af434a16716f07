"""Tests of shared memories and remotes, with real nodes and real git."""

import json

import pytest

import consilience
from consilience import InvalidError, Memory, NotFoundError

URL = "https://git.example.invalid/memory.git"

pytestmark = pytest.mark.usefixtures("repository")


def test_a_colleague_gets_only_the_shared_memory(tmp_path):
    with consilience.open(tmp_path / "ada") as ada, consilience.open(tmp_path / "ben") as ben:
        Memory(ada).remember("Is looking for a new job")
        ticket = ada.share("team", member="ada")
        team = Memory(ada, shared="team")
        team.remember("Deploys on Tuesdays", about="Billing")
        with pytest.raises(InvalidError, match="secret"):
            team.remember("DB_PASSWORD=x8Kq2mVz91Lp")
        with pytest.raises(NotFoundError):
            Memory(ben, shared="team")

        assert [ben.join_shared(ticket, member="ben")] == ben.shared_memories() == ["team"]
        [fact] = Memory(ben, shared="team").facts()
        assert (fact.text, fact.author) == ("Deploys on Tuesdays", "ada")
        assert "Tuesdays" in Memory(ben, shared="team").recall()
        assert (Memory(ben).facts(), Memory(ben).recall()) == ([], "")

        ben.close()
        with consilience.open(tmp_path / "ben") as reopened:
            Memory(reopened, shared="team").remember("Was written by a short script")
            reopened.wait_in_sync(shared="team")
        assert len(team.facts()) == 2
    with pytest.raises(consilience.ClosedError):
        team.remember("Is too late")


def test_machines_that_are_never_online_together_sync_through_git(tmp_path):
    with consilience.open(tmp_path / "laptop") as laptop:
        Memory(laptop, "ada").remember("Drinks tea")
        laptop.add_remote(URL)
        ticket = laptop.invite()

    with consilience.open(tmp_path / "desktop") as desktop:
        with pytest.warns(UserWarning, match="accept_remote"), pytest.raises(consilience.Error):
            desktop.join(ticket)
        assert desktop.remotes() == []
        assert desktop.join(ticket, accept_remote=True) == ""
        Memory(desktop, "ada").correct("Drinks tea", "Drinks coffee")
        desktop.sync_remotes()

    with consilience.open(tmp_path / "laptop", connect=False) as laptop:
        laptop.sync_remotes()
        assert [fact.text for fact in Memory(laptop, "ada").facts()] == ["Drinks coffee"]
        assert laptop.remotes() == [URL]
        laptop.remove_remote(URL)
        assert laptop.remotes() == []


def test_a_colleague_joins_through_the_remote_of_a_shared_memory(tmp_path):
    with consilience.open(tmp_path / "ada") as ada:
        ada.share("team", member="ada")
        ada.add_remote(URL, shared="team")
        Memory(ada, shared="team").remember("Deploys on Tuesdays")
        ticket = ada.share("team")
        assert (ada.remotes(), ada.remotes(shared="team")) == ([], [URL])

    with consilience.open(tmp_path / "ben") as ben:
        ben.join_shared(ticket, member="ben", accept_remote=True)
        assert len(Memory(ben, shared="team").facts()) == 1


def test_an_unusable_remote_is_not_saved(tmp_path):
    with consilience.open(tmp_path / "store", connect=False) as store:
        for location in [tmp_path / "typo", f"file://{tmp_path}/typo", tmp_path / "memory.git"]:
            with pytest.raises(consilience.Error):
                store.add_remote(location)
        assert store.remotes() == []


def test_a_removed_remote_returns_from_a_ticket_with_its_options(tmp_path):
    with consilience.open(tmp_path / "laptop") as laptop:
        laptop.add_remote(URL, branch=True)
        ticket = laptop.invite()

        with consilience.open(tmp_path / "desktop") as desktop:
            desktop.join(ticket, accept_remote=True)
            desktop.wait_in_sync()
            desktop.remove_remote(URL)
            desktop.join(ticket, accept_remote=True)

    [entry] = json.loads((tmp_path / "desktop/remotes/list.json").read_text()).values()
    assert not entry["is_removed"]
    assert entry["remote"]["uses_branch"] and entry["remote"]["carries_shared"]
