"""Runs the tools of the importable raftq on a used cluster of another version, and checks what they make.

    python compat_tools.py EAST_URL WEST_URL DIRECTORY

`fill` must have run on `east`. Only the features of the last release are used.
"""

import json
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import compat_aged
import compat_services
from compat_fifth_services import check_indexed, fill_indexed
from compat_processes import LAST_LEVEL, wait_for
from compat_site import Site, command, drain, settle, sqs

import raftq
from raftq.embedded import Node

WAITING = [b"low 1", b"low 2"]
PASSED_OVER = ("used-copied", "used-worker", "used-gateway")


def _pass_over(client, queue, **options):
    """Leaves settled messages of a higher priority between two that wait."""
    client.create_queue(queue, priorities=2, audit_retention=0, **options)
    client.send(queue, WAITING[0], priority=0)
    client.send_many(queue, [b"high"] * 4, priority=1)
    client.send(queue, WAITING[1], priority=0)
    assert settle(client, queue, 4) == [b"high"] * 4


def _churn_until_kept(client, group):
    """Runs jobs beside the moved queues, until a release has passed their messages there too."""

    def has_kept_files():
        for _ in range(10):
            client.send_many("churn", compat_aged.JOBS)
            settle(client, "churn", len(compat_aged.JOBS))
        groups = client.status()["groups"]
        return any(each["group"] == group and each.get("kept_bytes") for each in groups)

    client.create_queue("churn", colocate_with="used-copied", audit_retention=0, compression="none")
    wait_for("kept files in the new group", has_kept_files)


def fill(url, root):
    """Ages queues in one group, and moves them to the other."""
    with raftq.Client(url, timeout=60) as client:
        first, *others = PASSED_OVER
        _pass_over(client, first)
        for queue in others:
            _pass_over(client, queue, colocate_with=first)
        notes = {"versions": fill_indexed(SimpleNamespace(east=client), "used-indexed")}
        notes["settled"] = compat_aged.fill(client, url, "used", beside=first)
        group = 3 - client.describe_queue(first).partitions[0].group
        client.cluster.move_partition(first, 0, group)
        _churn_until_kept(client, group)
    (root / "notes.json").write_text(json.dumps(notes))


def check_copy(client, notes, added):
    """Consumes a copy of the queues of `fill`. The primary had got the messages `added` since."""
    compat_aged.check(client, "used", notes["settled"])
    client.subscribe("used-copied", "late", start="earliest")
    for subscription in ("default", "late"):
        ready = client.describe_queue("used-copied", subscription=subscription).ready
        assert ready == len(WAITING + added), (subscription, ready)
    assert drain(client, "used-copied", len(WAITING + added)) == WAITING + added
    check_indexed(SimpleNamespace(east=client), "used-indexed", notes["versions"])


@contextmanager
def _own_node(data):
    """Yields the URL and a client of a new node of the tools' version."""
    with Node(data=data) as node, node.client(timeout=60) as client:
        node.ready()
        yield node.url, client


def copy_whole_queues(site, notes):
    """A backup and a standby each copy twice. The backup is restored by both versions' nodes."""
    backup, added = site.root / "backup-used", [b"added"]
    with _own_node(site.root / "standby") as (url, standby):

        def copy():
            command(site.east_url, "backup", "create", backup, "--strict")
            command(site.east_url, "mirror", "used-*", "--to", url, "--standby", "--once")

        copy()
        site.east.send_many("used-copied", added, priority=0)
        copy()
        standby.cluster.promote([each.name for each in standby.list_queues()])
        check_copy(standby, notes, added)
    command(site.east_url, "backup", "verify", backup, "--strict")
    with _own_node(site.root / "restored") as own:
        for url, client in (own, (site.west_admin_url, site.west)):
            command(url, "backup", "restore", backup)
            check_copy(client, notes, added)


def mirror(site):
    site.mirror("used-events", "--target-queue", "mirrored-events", "--once")
    assert drain(site.west, "mirrored-events", len(compat_aged.EVENTS)) == compat_aged.EVENTS
    site.mirror("used-plain", "--target-queue", "mirrored-jobs", "--once", "--allow-gaps")
    ready = site.west.describe_queue("mirrored-jobs").ready
    copied = drain(site.west, "mirrored-jobs", ready)
    assert [body for body in copied if body not in compat_aged.JOBS] == [*compat_aged.DEAD, *compat_aged.READY], copied


def work(site):
    def handle(message):
        handled.append(message.body)
        if len(handled) == len(WAITING):
            worker.stop()

    handled = []
    worker = raftq.Worker(handle, "used-worker", url=site.east_url, timeout=60)
    worker.run()
    assert handled == WAITING
    assert site.east.describe_queue("used-worker").counts == raftq.SubscriptionCounts(settled=6)


def receive_through_the_gateway(site):
    queue = {"QueueUrl": "used-gateway"}
    found = sqs(site.gateway, "ReceiveMessage", MaxNumberOfMessages=10, WaitTimeSeconds=20, **queue)
    assert [each["Body"].encode() for each in found["Messages"]] == WAITING
    for each in found["Messages"]:
        sqs(site.gateway, "DeleteMessage", ReceiptHandle=each["ReceiptHandle"], **queue)
    assert site.east.describe_queue("used-gateway").counts == raftq.SubscriptionCounts(settled=6)


def archive(site):
    """The archive begins behind kept files, and a second run continues it."""
    destination = site.root / "archive"
    command(site.east_url, "archive", destination)
    sent = site.east.send("used-worker", b"archived")
    settle(site.east, "used-worker", 1)
    [report] = command(site.east_url, "archive", destination)
    assert report["entries"] > report["gaps"] == 0
    asked = ("used-worker", "--offset", sent.offset, "--data", destination)
    events = command(site.east_url, "queue", "history", *asked)
    assert [each["what"] for each in events] == ["published", "delivered", "acknowledged"]


def use(east_url, west_url, root, without=()):
    notes = json.loads((root / "notes.json").read_text())
    with Site(east_url, west_url, root) as site:
        copy_whole_queues(site, notes)
        mirror(site)
        work(site)
        receive_through_the_gateway(site)
        archive(site)
        check_copy(site.east, notes, [b"added"])
    compat_services.use(east_url, west_url, root, LAST_LEVEL, without)


if __name__ == "__main__":
    print(raftq.__file__)
    use(sys.argv[1], sys.argv[2], Path(sys.argv[3]))
