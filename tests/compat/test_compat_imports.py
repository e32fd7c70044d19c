"""Released paths import, and values that a release pickled load."""

import pickle
import re
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import get_type_hints

import pytest
from compat_pickles import contents
from compat_processes import CURRENT, HERE, RELEASES, run_script, spawn

import raftq
from raftq.compat import NESTED, RENAMED, current_path, released_path
from raftq.federation.queues import FederatedDescription
from raftq.past import record


@pytest.fixture(params=RELEASES)
def tree(request, tree_of):
    return tree_of(request.param)


def chosen(paths, of_spark):
    """The paths that need the extra spark, or the others."""
    if of_spark:
        pytest.importorskip("pyspark", reason="needs the extra spark")
    return [path for path in paths if path.startswith("raftq.spark") == of_spark]


@pytest.mark.parametrize("of_spark", [False, True])
@pytest.mark.end_to_end
def test_every_path_that_a_release_offered_imports(of_spark):
    _comment, *paths = (HERE / "offered_paths.txt").read_text().splitlines()
    for library in () if of_spark else ("django", "eventsourcing", "kombu"):
        pytest.importorskip(library, reason="raftq.contrib needs it")
    for path in chosen(paths, of_spark):
        assert resolve_name(path) is not None


def modules_of(root):
    paths = (each.relative_to(root).with_suffix("") for each in root.glob("raftq/**/*.py"))
    return {".".join(path.parts).removesuffix(".__init__") for path in paths}


def test_a_moved_module_is_one_object_under_both_paths():
    nested = {released_path(name): name for name in modules_of(CURRENT) if released_path(name) != name}
    assert set(NESTED) <= set(nested)
    del nested["raftq.storage"], nested["raftq.storage.reader"]
    for old, new in (nested | RENAMED).items():
        assert current_path(old) == new
        if not old.startswith("raftq.stores.s3"):  # These need an extra.
            assert import_module(old) is import_module(new)
            assert import_module(old).__spec__.name == new


def test_a_module_that_never_existed_is_missing_under_an_old_path():
    assert find_spec("raftq.queue.nothing") is None
    with pytest.raises(ModuleNotFoundError, match=r"raftq\.queue\.nothing"):
        import_module("raftq.queue.nothing")


def run_fresh(program):
    with spawn(CURRENT, "-c", program) as process:
        assert process.wait() == 0


def test_finding_an_old_path_imports_nothing():
    """A finder holds the global import lock, so it would deadlock with a thread that imports the same package."""
    run_fresh("""
import sys, raftq.compat
loaded = set(sys.modules)
for old in (*raftq.compat.NESTED, *raftq.compat.RENAMED, "raftq.storage.sizes"):
    assert raftq.compat.find_moved(old) or old == "raftq.storage", old
assert set(sys.modules) == loaded
""")


def test_other_threads_never_find_a_placeholder_under_an_old_path():
    run_fresh("""
import sys, raftq
seen = []
class Watching:
    def find_spec(self, *_):
        seen.append(sys.modules.get("raftq.batch"))
sys.meta_path.insert(0, Watching())
import raftq.batch
assert len(seen) > 2 and set(seen) <= {None, raftq.batch}, seen
""")


def test_the_modules_that_an_import_used_to_load_are_attributes():
    run_fresh("""
import raftq.jobs
raftq.jobs.testing.Recorded, raftq.worker.Worker, raftq.limits.FEATURE_LEVEL
assert not hasattr(raftq.jobs, "nothing") and not hasattr(raftq, "nothing")
""")


def test_every_package_of_a_release_keeps_its_path(tree):
    for path in (tree / "raftq").glob("*/__init__.py"):
        assert find_spec(f"raftq.{path.parent.name}") is not None


def test_no_offered_path_is_an_alias():
    _comment, *paths = (HERE / "offered_paths.txt").read_text().splitlines()
    assert [path for path in paths if current_path(path)] == []


def test_the_offered_reader_has_every_public_name():
    offered, real = map(import_module, ("raftq.storage.reader", "raftq.log.storage.reader"))
    own = {name for name, value in vars(real).items() if getattr(value, "__module__", None) == real.__name__}
    assert {name for name in own if not name.startswith("_")} <= set(offered.__all__)


def test_a_released_client_module_keeps_its_public_classes(tree):
    found = 0
    for path in (tree / "raftq" / "client").rglob("*.py"):
        name = ".".join(path.relative_to(tree).with_suffix("").parts).removesuffix(".__init__")
        for public in set(re.findall(r"^class (\w+)", path.read_text(), re.MULTILINE)) & set(raftq.__all__):
            if (name, public) == ("raftq.client.transport.connection", "Attempt"):
                continue  # An internal class with the name of a public one.
            assert getattr(import_module(name), public) is getattr(raftq, public)
            found += 1
    assert found > 10


def test_the_type_of_a_federations_status_keeps_its_import_path():
    released = import_module("raftq.federation.health")
    returned = get_type_hints(raftq.AsyncFederatedClient.status)["return"]
    assert released.FederationStatus is returned
    rows = get_type_hints(returned)
    assert (rows["clusters"], rows["queues"]) == (list[released.ClusterRow], list[released.QueueRow])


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


@pytest.mark.parametrize("tree", RELEASES, indirect=True)
def test_released_pickles_load_with_all_their_fields(tree, tmp_path):
    run_script(tree, "compat_pickles.py", tmp_path / "pickles")
    pairs = pickle.loads((tmp_path / "pickles").read_bytes())
    for data, released in pairs:
        assert restricted(contents(pickle.loads(data)), released) == released
    seen = {name for _, released in pairs for name in classes(released)}
    assert {"DeadLetter", "DeliveryReceipt", "Event", "PartitionThen", "Reason"} <= seen


def test_a_federated_standby_that_0_6_0_pickled_stays_a_standby():
    loaded = object.__new__(FederatedDescription)
    loaded.__setstate__(["jobs", 1, {}, "default", (), None, 1, None, True, 2.5, ("east",), ()])
    assert (loaded.is_standby, loaded.standby_lag, loaded.clusters) == (True, 2.5, ("east",))
    assert (loaded.filters, loaded.unmatched) == ({}, 0)
