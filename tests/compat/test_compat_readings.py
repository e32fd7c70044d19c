"""Goal: the calls and results that a release has stored are read as that release read them, after any deploy."""

import inspect
import json
import re

import pytest
from compat_archive import unpack
from compat_processes import EIGHTH, HERE, NINTH
from compat_readings import read, send, versions


def stored_by(commit, group, root):
    """The release's calls, and what each version of the task made of them in that release."""
    unpack(HERE / f"cases-{commit}.tar.xz", root)
    found = json.loads((root / f"readings/{group}.json").read_text())
    return found["stored"], found["read"]


@pytest.mark.parametrize("group", ["plain", "typed"])
def test_calls_of_0_9_0_share_keys_and_ids_with_ours(raftq_cluster, tmp_path, group):
    def without_bodies(calls):
        return [[number, *rest] for number, _body, *rest in calls]

    stored, _ = stored_by(NINTH, group, tmp_path)
    assert without_bodies(send(raftq_cluster.url, "new.", group)) == without_bodies(stored)


def without_pythons_words(reading):
    """Each version of Python refuses a keyword for a positional-only parameter in its own words."""
    return [re.sub(r"(?<=this call: ).*positional.only.*", "", str(part)) for part in reading]


@pytest.mark.parametrize("group", ["plain", "typed"])
@pytest.mark.parametrize("commit", [EIGHTH, NINTH])
def test_only_an_argument_for_a_parameter_of_another_name_is_read_differently(tmp_path, commit, group):
    stored, released = stored_by(commit, group, tmp_path)
    functions = [function for function, _ in versions(group)]
    pairs = [(functions[number], own) for own in functions for number, *_ in stored]
    differences = [
        (sender, own, before, now)
        for (sender, own), before, now in zip(pairs, released, read(stored, group), strict=True)
        if without_pythons_words(before) != without_pythons_words(now)
    ]
    assert bool(differences) == (group == "plain")
    for sender, own, before, now in differences:
        assert before[1] == now[1]
        assert inspect.signature(sender) != inspect.signature(own)
        assert re.match(r"InvalidCall.* would reach ", now[0])
