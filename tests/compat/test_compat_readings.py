"""The stored form of calls and results, and their reading after a deploy, stay those of release 0.8.0."""

import json
import re

import pytest
from compat_processes import EIGHTH, run_script
from compat_readings import read, send, versions

from raftq.worker.loading import signature_of


def without_list(stored):
    return [[number, re.sub(r',"other_parameters":\[[^]]*]', "", body), *rest] for number, body, *rest in stored]


@pytest.mark.parametrize("group", ["plain", "typed"])
def test_only_an_argument_in_the_wrong_parameter_is_read_differently(tree_of, raftq_cluster, tmp_path, group):
    def run_released(*words):
        return json.loads(run_script(tree_of(EIGHTH), "compat_readings.py", *words, seconds=240))

    old = run_released("send", raftq_cluster.url, "old.", group)
    new = send(raftq_cluster.url, "new.", group)
    assert without_list(new) == old
    for name, stored in ("old", old), ("new", new):
        (tmp_path / name).write_text(json.dumps(stored))
    released, released_with_list = run_released("read", group, tmp_path / "old", tmp_path / "new")
    assert released_with_list == released

    functions = [function for function, _ in versions(group)]
    pairs = [(functions[number], own) for own in functions for number, *_ in old]
    waits = []
    for stored in old, new:
        differences = [
            (sender, own, before, now)
            for (sender, own), before, now in zip(pairs, released, read(stored, group), strict=True)
            if before != now
        ]
        for sender, own, before, now in differences:
            assert before[1] == now[1]
            [change] = re.findall(r"^InvalidCall.* for '\*?(\w+)' would .* '\*?(\w+)'$", now[0])
            meant, reached = change
            is_moved = meant in signature_of(own, follow_wrapped=True).parameters
            is_displaced = reached in signature_of(sender, follow_wrapped=True).parameters
            assert meant != reached
            assert is_moved or (is_displaced and (stored is new or "*" in now[0]))
        waits.append(len(differences))
    assert waits == [0, 0] if group == "typed" else 0 < waits[0] < waits[1]
