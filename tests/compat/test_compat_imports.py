"""The client's released module paths import, and values that a release pickled load."""

import pickle
from importlib import import_module
from typing import get_type_hints

import pytest
from compat_pickles import contents
from compat_processes import LAST_TWO, RELEASES, run_script

import raftq
from raftq.past import record


@pytest.fixture(params=RELEASES)
def tree(request, tree_of):
    return tree_of(request.param)


def test_every_released_client_module_imports(tree):
    paths = [*(tree / "raftq" / "client").rglob("*.py")]
    assert len(paths) > 30
    for path in paths:
        name = ".".join(path.relative_to(tree).with_suffix("").parts).removesuffix(".__init__")
        module, source = import_module(name), path.read_text()
        for public in raftq.__all__:
            if (name, public) == ("raftq.client.transport.connection", "Attempt"):
                continue  # An internal class with the name of a public one.
            if f"\nclass {public}(" in source or f"\nclass {public}:" in source:
                assert getattr(module, public) is getattr(raftq, public)


def test_the_type_of_a_federations_status_keeps_its_import_path():
    released = import_module("raftq.federation.health")
    returned = get_type_hints(raftq.AsyncFederatedClient.status)["return"]
    assert released.FederationStatus is returned
    rows = get_type_hints(returned)
    assert (rows["clusters"], rows["queues"]) == (
        list[released.ClusterRow],
        list[released.QueueRow],
    )


def test_the_types_of_a_replay_keep_their_released_names():
    assert (record.Extent, record.Record) == (record.ReplayableRange, record.RecordedLog)


def restricted(now, released):
    """`now` without the fields that were added after the release."""
    if isinstance(now, dict) and isinstance(released, dict):
        return {key: restricted(now[key], released[key]) for key in now if key in released}
    return now


def classes(value):
    if isinstance(value, dict):
        yield value.get("class")
        for each in value.values():
            yield from classes(each)


@pytest.mark.parametrize(
    "tree",
    [pytest.param(each, marks=() if each in LAST_TWO else pytest.mark.soak) for each in RELEASES],
    indirect=True,
)
def test_released_pickles_load_with_all_their_fields(tree, tmp_path):
    run_script(tree, "compat_pickles.py", tmp_path / "pickles")
    pairs = pickle.loads((tmp_path / "pickles").read_bytes())
    for data, released in pairs:
        assert restricted(contents(pickle.loads(data)), released) == released
    seen = {name for _, released in pairs for name in classes(released)}
    assert {"DeadLetter", "DeliveryReceipt", "Event", "PartitionThen", "Reason"} <= seen
