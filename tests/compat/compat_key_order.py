"""Uses groups that have raised themselves to feature level 8, with the programs of release 0.7.0.

python compat_key_order.py CHECK ARGUMENT...
"""

import sys
import urllib.error
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest
from compat_processes import WAIT_SECONDS
from compat_site import DAY, command, drain, fetch, gateway, numbered, settle, sqs, take
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.embedded import Node
from raftq.jobs import Jobs

REMINDERS = 70_000
ORDINARY = numbered(range(50))


def fill_stalled(client, **options):
    """Leaves a ready message behind more reminders than the window of level 7 holds."""
    client.create_queue("stalled", ordering="key", partitions=1, **options)
    keys = numbered(range(REMINDERS))
    client.send_many("stalled", [b""] * REMINDERS, keys=keys, delay=7 * DAY)
    client.send("stalled", b"ready", key=b"free")


def fill_mixed(client, queue, **options):
    """Leaves an urgent message behind all but the first of `ORDINARY`, which are scanned already."""
    client.create_queue(queue, ordering="key", priorities=2, partitions=1, **options)
    client.send_many(queue, ORDINARY, keys=ORDINARY, priority=0)
    assert settle(client, queue, 1) == ORDINARY[:1]
    client.send(queue, b"urgent", key=b"free", priority=1)


def applications(url):
    """The client, the workers, the commands for jobs, and the gateway with its dashboard."""

    def handle(message):
        handled.append(message.body)
        if len(handled) == len(ORDINARY):
            worker.stop()

    with raftq.Client(url, timeout=WAIT_SECONDS) as client, gateway(url) as endpoint:
        for queue in ("received", "worked", "served"):
            fill_mixed(client, queue, colocate_with="stalled")
        assert settle(client, "received", 1) == [b"urgent"]
        assert drain(client, "received", len(ORDINARY) - 1) == ORDINARY[1:]
        handled = []
        worker = raftq.Worker(handle, "worked", url=url, concurrency=1, timeout=WAIT_SECONDS)
        worker.run()
        assert handled == [b"urgent", *ORDINARY[1:]], handled
        [message] = sqs(endpoint, "ReceiveMessage", QueueUrl="served", WaitTimeSeconds=20)["Messages"]
        assert message["Body"] == "urgent"
        sqs(endpoint, "DeleteMessage", QueueUrl="served", ReceiptHandle=message["ReceiptHandle"])
        assert client.describe_queue("served").settled == 2
        assert command(url, "queue", "why", "stalled")
        _check_dashboard(endpoint)
        client.create_queue("tasks", ordering="key", colocate_with="stalled")
        _check_jobs(url, endpoint)


def _check_dashboard(endpoint):
    for page in ("", "/messages", "/dead", "/history"):
        assert "served" in fetch(endpoint, f"/ui/queues/served{page}")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with pytest.raises(urllib.error.HTTPError) as refusal:
        opener.open(f"{endpoint}/ui/queues/served/history?offset=0")
    with refusal.value as response:
        assert "level 8; upgrade raftq" in response.read().decode()


def _check_jobs(url, endpoint):
    calls = []
    with closing(Jobs(url, timeout=WAIT_SECONDS)) as jobs:

        @jobs.task(name="bill", queue="tasks", key="{user}", reject_on=ValueError)
        def bill(user):
            calls.append(user)
            if len(calls) == 1:
                raise ValueError("declined")

        failed = bill.enqueue("ann")
        jobs.worker("tasks", burst=True).run()
        cancelled = bill.enqueue("bob")
        assert command(url, "job", "show", failed.id)[0]["state"] == "dead"
        assert cancelled.id in str(command(url, "job", "list", "tasks"))
        assert "declined" in fetch(endpoint, f"/ui/jobs/job?id={failed.id}")
        command(url, "job", "cancel", cancelled.id)
        command(url, "job", "retry", failed.id)
        jobs.worker("tasks", burst=True).run()
    assert calls == ["ann", "ann"], calls


def copies(url, root, current_restored_url, current_standby_url):
    """A backup and a standby each copy twice, to nodes of both releases."""
    backup = Path(root) / "backup"
    with (
        raftq.Client(url, timeout=WAIT_SECONDS) as client,
        Node(data=Path(root) / "old-restored", groups=1) as restored,
        Node(data=Path(root) / "old-standby", groups=1) as standby,
    ):
        standby_urls = (standby.url, current_standby_url)

        def copy():
            command(url, "backup", "create", backup, "--strict")
            for target in standby_urls:
                command(url, "mirror", "*", "--to", target, "--standby", "--once")

        copy()
        client.send("stalled", b"added", key=b"other")
        # This waits for the scan, since a node of 0.7.0 delivers only what was scanned beyond its window.
        client.nack(take(client, "stalled", 2), delay=0)
        copy()
        command(url, "backup", "verify", backup, "--strict")
        for target in (restored.url, current_restored_url):
            command(target, "backup", "restore", backup)
            _check_copy(target)
        for target in standby_urls:
            with raftq.Client(target, timeout=WAIT_SECONDS) as promoted:
                promoted.cluster.promote([each.name for each in promoted.list_queues()])
            _check_copy(target)
    for target in (current_restored_url, current_standby_url):
        with raftq.Client(target, timeout=WAIT_SECONDS) as client:
            client.send("stalled", b"later", key=b"free")
            assert drain(client, "stalled", 1) == [b"later"]


def _check_copy(url):
    with raftq.Client(url, timeout=WAIT_SECONDS) as client:
        assert sorted(drain(client, "stalled", 2)) == [b"added", b"ready"]
        assert client.describe_queue("stalled").delayed == REMINDERS
        assert settle(client, "mixed", 1) == [b"urgent"]
        assert drain(client, "mixed", len(ORDINARY) - 1) == ORDINARY[1:]


def replays(url, root):
    """An audit that began before the activation is refused, like all that begin after it."""
    from raftq.past.inventory import scan
    from raftq.spark.files.remote import Connection, remote_nodes

    [node] = remote_nodes(Connection(url))
    with raftq.Client(url, timeout=WAIT_SECONDS) as client:
        fill_mixed(client, "mixed")
        assert settle(client, "mixed", 1) == [b"urgent"]
    with pytest.raises(raftq.UnsupportedVersion, match=r"level 8; upgrade raftq"):
        scan(node, 1)
    with pytest.raises(raftq.UnsupportedVersion, match=r"level 8 .* upgrade raftq"):
        remote_nodes(Connection(url))
    for arguments in (
        ("queue", "history", "mixed", "--offset", 0),
        ("queue", "history", "mixed", "--offset", 0, "--data", Path(root) / "node"),
        ("queue", "at", "mixed", "--index", 1),
        ("archive", Path(root) / "archive"),
    ):
        result = CliRunner().invoke(app, list(map(str, arguments)), env={"RAFTQ_URL": url})
        refusal = " ".join(result.stderr.split())
        assert result.exit_code == 1, refusal
        assert "level 8" in refusal, refusal
        assert "upgrade raftq" in refusal, refusal
        assert "filters" not in refusal, refusal


def spark_sources(url, root):
    """Spark reads a queue in a batch and as a stream, but not the files of its log."""
    from raftq.spark.session import session
    from raftq.spark.source import register

    with session(app_name="compat", master="local[1]", memory="1g", short_job=True) as spark:
        register(spark)
        options = {"format": "raftq", "servers": url, "queue": "mixed"}
        writer = spark.readStream.load(**options).writeStream.trigger(availableNow=True)
        query = writer.start(format="memory", queryName="streamed", checkpointLocation=root)
        query.awaitTermination()
        for rows in (spark.read.load(**options), spark.table("streamed")):
            assert [row.body for row in rows.collect()] == [*ORDINARY, b"urgent"]
        with pytest.raises(Exception, match=r"level 8 .* upgrade raftq"):
            spark.read.load(format="raftq", servers=url, table="entries").collect()


if __name__ == "__main__":
    print(raftq.__file__)
    globals()[sys.argv[1]](*sys.argv[2:])
