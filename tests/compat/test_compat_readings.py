"""Goal: the calls and results that a release has stored are read as that release read them, after any deploy."""

import json
import re

import pytest
from compat_archive import unpack
from compat_processes import EIGHTH, HERE, NINTH
from compat_readings import read, send, versions

from raftq.worker.loading import signature_of


def stored_by(commit, group, root):
    """The release's calls, and what each version of the task made of them in that release."""
    unpack(HERE / f"cases-{commit}.tar.xz", root)
    found = json.loads((root / f"readings/{group}.json").read_text())
    return found["stored"], found["read"]


@pytest.mark.parametrize("group", ["plain", "typed"])
def test_calls_of_0_9_0_are_read_alike_and_share_keys_and_ids_with_ours(raftq_cluster, tmp_path, group):
    def without_bodies(calls):
        return [[number, *rest] for number, _body, *rest in calls]

    stored, released = stored_by(NINTH, group, tmp_path)
    assert read(stored, group) == released
    assert without_bodies(send(raftq_cluster.url, "new.", group)) == without_bodies(stored)


@pytest.mark.parametrize("group", ["plain", "typed"])
def test_of_0_8_0_only_an_argument_in_the_wrong_parameter_is_read_differently(tmp_path, group):
    stored, released = stored_by(EIGHTH, group, tmp_path)
    functions = [function for function, _ in versions(group)]
    pairs = [(functions[number], own) for own in functions for number, *_ in stored]
    differences = [
        (sender, own, before, now)
        for (sender, own), before, now in zip(pairs, released, read(stored, group), strict=True)
        if before != now
    ]
    assert bool(differences) == (group == "plain")
    for sender, own, before, now in differences:
        assert before[1] == now[1]
        [change] = re.findall(r"^InvalidCall.* for '\*?(\w+)' would .* '\*?(\w+)'$", now[0])
        meant, reached = change
        is_moved = meant in signature_of(own, follow_wrapped=True).parameters
        is_displaced = reached in signature_of(sender, follow_wrapped=True).parameters
        assert meant != reached
        assert is_moved or (is_displaced and "*" in now[0])
