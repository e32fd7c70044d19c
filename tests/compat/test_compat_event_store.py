"""An `eventsourcing` application of release 0.5.0 shares its log with a current one."""

from contextlib import closing

import pytest
from compat_processes import run_script
from eventsourcing.persistence import IntegrityError, StoredEvent
from eventsourcing.utils import Environment

from raftq.contrib.eventsourcing import Factory
from raftq.embedded import Node

pytestmark = pytest.mark.cluster


def test_the_release_saves_between_current_saves(tree_of, tmp_path):
    def save(*versions):
        recorder.insert_events([StoredEvent("order", each, "topic", b"") for each in versions])

    def page(**selection):
        return [each.originator_version for each in recorder.select_events("order", **selection)]

    with Node(data=tmp_path) as node, closing(Factory(Environment("Shop", {"RAFTQ_URL": node.url}))) as factory:
        recorder = factory.application_recorder()
        save(*range(2, 100, 2))
        assert page(gt=50, limit=2) == [52, 54]
        output = run_script(tree_of("6ac28c56"), "compat_event_store.py", node.url, 1, 55, 100)
        assert list(map(int, output.split())) == sorted([1, 55, *range(2, 101, 2)])
        with pytest.raises(IntegrityError):
            save(100)
        save(101)
        assert page(limit=2) == [1, 2]
        assert page(gt=54, limit=2) == [55, 56]
        assert page(lte=56, desc=True, limit=2) == [56, 55]
