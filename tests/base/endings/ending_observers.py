"""The columns of table.md: each function looks for the subject of a queue, and returns the cell."""

import asyncio
import re
from contextlib import closing
from functools import cache
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from ending_causes import BODIES, KEY, SUBJECT, WITH_FILTER, WITNESS
from ending_scene import run_command

from raftq.errors import OffsetOutOfRange
from raftq.past import lives
from raftq.past.cluster import Cluster

YES, NO = "yes", "-"
NO_SPARK = "pyspark is not installed"
OBSERVERS = {}


def observer(look):
    OBSERVERS[look.__name__] = look
    return look


def _among(bodies):
    bodies = list(bodies)
    assert bodies.count(BODIES[WITNESS]) == 1
    assert bodies.count(BODIES[SUBJECT]) <= 1
    return YES if BODIES[SUBJECT] in bodies else NO


def _with_reason(what, reason):
    return f"{what}: {reason}" if reason else what


def _sources_with_it(cells):
    """One cell for several sources. If they disagree, it names those that have the subject."""
    having = [source for source, cell in cells.items() if cell == YES]
    return YES if len(having) == len(cells) else ", ".join(having) or NO


def _subscription(site, queue):
    names = site.client.describe_queue(queue).subscriptions
    return WITH_FILTER if WITH_FILTER in names else "default"


@observer
def consumer(site, queue):
    messages = site.client.receive(queue, subscription=_subscription(site, queue), max_messages=10, wait=30)
    site.client.nack(messages, count=False)  # Other observers come later.
    return _among(each.body for each in messages)


@observer
def reader(site, queue):
    messages = list(site.client.reader(queue, start="earliest", follow=False))
    cell = _among(each.body for each in messages)
    try:
        from_subject = list(site.client.reader(queue, start=SUBJECT, follow=False))
    except OffsetOutOfRange:
        assert cell == NO
        return "raises"
    assert _among(each.body for each in from_subject) == cell
    stored = site.client.reader(queue, start="earliest", follow=False, skip_duplicates=False)
    if any(each.duplicate for each in stored):
        assert cell == NO
        return "marked"
    return cell


@observer
def key_read(site, queue):
    return _among(each.body for each in site.client.read_key(queue, KEY).messages)


@observer
def status(site, queue):
    subject, witness = site.client.message_status(
        queue, [(0, SUBJECT), (0, WITNESS)], subscription=_subscription(site, queue)
    )
    assert witness.state == "ready"
    return _with_reason(subject.state, subject.reason)


@observer
def dashboard(site, queue):
    def badges(query):
        with closing(HTTPConnection(urlsplit(site.dashboard).netloc)) as connection:
            connection.request("GET", f"/ui/queues/{queue}/messages?{query}")
            page = connection.getresponse().read().decode()
        found = re.findall(r'>0:(\d+)</b> <span class="badge[^>]*>(\w+)', page)
        return {int(offset): badge for offset, badge in found}

    listed = badges("view=log")
    assert WITNESS in listed
    found = badges(f"id=0:{SUBJECT}").get(SUBJECT)
    if found and SUBJECT not in listed:
        return f"({found})"
    assert found == listed.get(SUBJECT)
    return listed.get(SUBJECT, NO)


@observer
def history(site, queue):
    async def replay():
        async with Cluster(site.url) as cluster:
            return await lives.history(cluster, queue, SUBJECT)

    try:
        events = asyncio.run(replay())
    except OffsetOutOfRange:
        return "raises"
    *_, last = (each for each in events if each.log_time < site.started_us and each.subscription != "spare")
    return _with_reason(last.what, last.reason)


def _spark_rows(**options):
    """The rows of a batch read, whose tasks run in this process."""
    pytest.importorskip("pyspark", reason=NO_SPARK)
    from raftq.spark.source import RaftqDataSource

    source = RaftqDataSource({name: str(value) for name, value in options.items()})
    scan = source.reader(source.schema())
    return [row for task in scan.partitions() for rows in scan.read(task) for row in rows.to_pylist()]


@cache
def _stored_bodies(path):
    from support.server_offline import rows

    return rows(path, "messages", ["queue_name", "body"])


@observer
def spark(site, queue):
    cells = {"cluster": _among(row["body"] for row in _spark_rows(servers=site.url, queue=queue))}
    for source, path in site.files.items():
        cells[source] = _among(body for name, body in _stored_bodies(path) if name == queue)
    return _sources_with_it(cells)


@cache
def _events(path):
    return _spark_rows(path=path, table="events")


@observer
def events(site, queue):
    def last_in(source):
        rows = [row for row in _events(site.files[source]) if row["queue_name"] == queue and row["offset"] == SUBJECT]
        return _with_reason(rows[-1]["event"], rows[-1]["reason"]) if rows else NO

    stored, archived = last_in("directory"), last_in("archive")
    if stored == NO != archived:
        return "archive"
    assert stored == archived
    return stored


@cache
def _audited(source, **options):
    pytest.importorskip("pyspark", reason=NO_SPARK)
    from raftq.spark import run

    return run.audit(source, engine="in-process", **options)


@observer
def audit(site, queue):
    for path in site.files.values():
        assert _audited(path).verdict == "passed", _audited(path).findings
    ledger = site.root / f"{queue}.ledger"
    report = _audited(site.files["directory"], ledger=ledger, only=("acknowledged",))
    [figures] = (each.figures for each in report.audits if each.name == "acknowledged")
    return ", ".join(
        name for name, count in figures.items() if count and name not in {"bodies_compared", "unchecked_rows"}
    )


@cache
def _exported(source, destination):
    pytest.importorskip("pyspark", reason=NO_SPARK)
    import pyarrow.dataset
    from support.recordings import run_backwards

    from raftq.spark.pipeline.export import export

    with pytest.MonkeyPatch.context() as patch:
        run_backwards(patch)
        export(source, destination)
    return pyarrow.dataset.dataset(destination, partitioning="hive").to_table().to_pylist()


@observer
def export(site, queue):
    cells = {}
    for name, source in {"cluster": site.url, **site.files}.items():
        rows = _exported(source, site.root / f"export-of-{name}")
        cells[name] = _among(row["body"] for row in rows if row["queue_name"] == queue)
    return _sources_with_it(cells)


def _compare(site, copy, queue):
    differences = []
    for look in status, reader, key_read, consumer:
        cell = look(copy, queue)
        if cell != look(site, queue):
            differences.append(f"{look.__name__} {cell}")
    return ", ".join(differences) or "same"


@observer
def backup(site, queue):
    return _compare(site, site.restored, queue)


@observer
def standby(site, queue):
    return _compare(site, site.promoted, queue)


@observer
def mirror(site, queue):
    target = site.mirror_target
    # A mirror refuses to create a target with `index_keys` for a source that has lost messages.
    target.client.create_queue(queue, index_keys=True)
    run_command("mirror", queue, "--once", "--from", site.url, "--to", target.url)
    if consumer(target, queue) == YES:
        return "delivers"
    is_stored = (
        _among(each.body for each in target.client.reader(queue, start="earliest", follow=False, skip_duplicates=False))
        == YES
    )
    return status(target, queue) if is_stored else NO
