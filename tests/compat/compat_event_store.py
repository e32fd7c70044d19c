"""Saves the given versions of an aggregate with `eventsourcing`, and prints all that it then has."""

import sys

from eventsourcing.persistence import StoredEvent
from eventsourcing.utils import Environment

from raftq.contrib.eventsourcing import Factory


def main(url, *versions):
    factory = Factory(Environment("Shop", {"RAFTQ_URL": url}))
    recorder = factory.application_recorder()
    recorder.insert_events([StoredEvent("order", int(each), "topic", b"") for each in versions])
    stored = recorder.select_events("order")
    assert len(recorder.select_notifications(1, 1_000)) == len(stored)
    print(*[event.originator_version for event in stored])
    factory.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
