"""The sink's tasks against real nodes, interrupted and repeated as Spark does, without a JVM."""

import asyncio
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
from support.waiting import until

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow as pa
from pyspark.sql.pandas.types import from_arrow_schema
from spark_live import KEY, TaskKilled, live_cluster, shipped

import raftq
from raftq.base.placement.partitioner import partition_for
from raftq.client.partitions import Columns, PartitionWriter
from raftq.client.transport.url import parse_url
from raftq.spark.cluster_connection import Connection, PipelineClient
from raftq.spark.pipeline.writing import sink, write_fencing, write_history
from raftq.spark.pipeline.writing.sink import QueueStreamWriter, QueueWriter, WriteResult


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("sink")) as running:
        yield running


def rows(numbers):
    keys = pa.array([f"k{number % 7}" if number % 7 else None for number in numbers], pa.string())
    return pa.record_batch({"body": [str(number) for number in numbers], "key": keys})


SCHEMA = from_arrow_schema(rows([1]).schema)


def write(cluster, name, batches, version=0, **options):
    """A batch write of one task."""
    schema = from_arrow_schema(batches[0].schema) if isinstance(batches, list) else SCHEMA
    writer = shipped(QueueWriter(cluster.options(name, writeId="job", **options), schema))
    written = writer.write_task(iter(batches), "job", version, 0)
    writer.commit([shipped(written)])
    return written


CONNECT = {"spark.job.tags": "SparkConnect_OperationTag_User__Session_1_Operation_2"}
STREAM_SESSION = {"spark.sql.cbo.enabled": "false", "spark.sql.requireAllClusterKeysForDistribution": "false"}


@pytest.fixture
def plan(cluster, monkeypatch):
    """Plans a run on the driver. Its tasks and its commit can be called at any later time."""

    def plan(name, batch=None, query="query", properties=None, **options):
        kind = QueueWriter if "writeId" in options else QueueStreamWriter
        if properties is None:
            properties = {"sql.streaming.queryId": str(query), "streaming.sql.batchId": batch}
        writer = kind(cluster.options(name, **options), SCHEMA)

        def task(number, batches):
            context = SimpleNamespace(partitionId=lambda: number, getLocalProperty=properties.get)
            monkeypatch.setattr(sink, "_task", lambda: context)
            return shipped(shipped(writer).write(iter(batches)))

        def commit(results):
            if kind is QueueWriter:
                writer.commit(results)
            else:
                kind(cluster.options(name, **options), SCHEMA).commit(results, batch)

        return SimpleNamespace(task=task, commit=commit)

    return plan


@pytest.fixture
def run(plan):
    """One run of a micro-batch, or with `writeId` of a batch write, called as Spark calls it."""

    def run(name, tasks, batch=None, query="query", *, commit=True, **options):
        planned = plan(name, batch, query, **options)
        results = [planned.task(number, [rows(numbers)]) for number, numbers in enumerate(tasks)]
        if commit:
            planned.commit(results)

    return run


def write_as_release_2(cluster, name, write_id, version, tasks):
    """Release 0.2.0 named a producer after the write and the task, and stored nothing else."""

    async def publish(client):
        queue = await client.queue_info(name)
        for task, numbers in enumerate(tasks):
            producer, content = f"spark/{write_id}/{task}", rows(numbers).to_pydict()
            writer = await client.writer(queue, 0, producer, min_sequence=version << 32)
            writer.write(Columns(*([each.encode() for each in content[n]] for n in SCHEMA.names)))
            await writer.flush()

    Connection.resolve(cluster.url).call(publish)


def test_a_near_miss_has_a_warning_unless_headers_are_written_as_text(cluster):
    name = cluster.queue()
    connection = Connection.resolve(cluster.url)
    connection.call(lambda client: client.subscribe(name, "billing", filter={"type": "order.*"}))
    headers = [{"key": "type", "value": b"order.paid"}, {"key": "trace", "value": b"\xff"}]
    batches = [pa.record_batch({"body": [b"x"], "headers": pa.array([headers])})]
    with pytest.warns(UserWarning, match=r"'billing'.*'type' is bytes.*headersAsText"):
        write(cluster, name, batches)
    write(cluster, name, batches, version=1, headersAsText="true")
    assert cluster.messages(name)[1].headers == {"type": "order.paid", "trace": b"\xff"}


def test_keys_choose_partitions_as_in_the_client_and_keep_their_order(cluster):
    name = cluster.queue(partitions=4, compression="lz4")
    write(cluster, name, [rows(range(100)), rows(range(100, 200))])
    messages = cluster.messages(name)
    assert len(messages) == 200
    assert all(each.partition == partition_for(each.key, 4) for each in messages if each.key)
    assert [int(each.body) for each in messages if each.key == b"k3"] == list(range(3, 200, 7))


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        (pa.array([[("a", 1)], None], pa.map_(pa.string(), pa.int64())), {"a": 1}),
        (pa.array([[{"key": "a", "value": b"\xff"}], []]), {"a": b"\xff"}),
        (pa.array([b"\xa1aa\xf5", None]), {"a": True}),
    ],
)
def test_headers(cluster, column, expected):
    name = cluster.queue()
    write(cluster, name, [pa.record_batch({"Body": [b"x", b""], "headers": column})])
    assert [each.headers for each in cluster.messages(name)] == [expected, {}]


@pytest.mark.parametrize("encrypted", [False, True])
def test_killed_tasks_store_each_row_once_in_whatever_order_rows_come(cluster, encrypted, monkeypatch):
    monkeypatch.setattr("raftq.spark.pipeline.writing.write_history._SEARCH_MESSAGES", 7)
    name, chance = cluster.queue(partitions=3, encrypted=encrypted), random.Random(2)
    if encrypted:
        monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"{name}={KEY.hex()}")
    numbers = list(range(50)) * 2

    def killed(after):
        yield rows(chance.sample(numbers, after))
        raise TaskKilled

    for version in (0, 1):
        for after in (20, 60):
            with pytest.raises(TaskKilled):
                write(cluster, name, killed(after), version)
            write(cluster, name, [rows(numbers)], idempotent="false")
        assert write(cluster, name, [rows(numbers)], version).skipped > 0
        assert write(cluster, name, [rows(numbers[::-1])], version) == WriteResult(0, 100)
    assert write(cluster, name, [rows(numbers)], 0) == WriteResult(0, 100)
    assert sorted(cluster.numbers(name)) == sorted(numbers * 6)


@pytest.mark.soak_cases("4", "5")
@pytest.mark.parametrize("seed", range(6))
def test_reruns_store_each_row_once_however_rows_are_divided(cluster, run, monkeypatch, seed):
    chance, encrypted = random.Random(seed), seed % 3 == 0
    name = cluster.queue(partitions=chance.choice((1, 3)), encrypted=encrypted)
    if encrypted:
        monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"{name}={KEY.hex()}")
    expected = Counter()

    def divided(numbers):
        numbers, count = chance.sample(numbers, len(numbers)), chance.randint(1, 4)
        return [[]] * chance.randrange(2) + [numbers[at::count] for at in range(count)]

    for version in range(2):
        # Few values, so that equal rows are in several tasks and versions.
        numbers = chance.choices(range(chance.choice((2, 30))), k=40)
        options = {"writeId": "job", "writeVersion": version} if seed % 2 else {"batch": version}
        for _ in range(2):
            interrupted = [each[: chance.randrange(15)] for each in divided(numbers)]
            run(name, interrupted, commit=False, **options)
        expected.update(numbers)
        for _ in range(2):
            run(name, divided(numbers), **options)
            assert Counter(cluster.numbers(name)) == expected


@pytest.mark.parametrize("foreach_batch", [False, True])
def test_a_checkpoint_that_was_put_back_loses_no_row(cluster, run, foreach_batch):
    name = cluster.queue()

    def micro_batch(batch, tasks):
        options = {"writeId": "job", "writeVersion": batch} if foreach_batch else {}
        run(name, tasks, batch, **options)

    for batch in range(4):
        micro_batch(batch, [[1], [1]])
    for _ in range(2):
        before = len(cluster.numbers(name))
        for batch in range(1, 5):
            micro_batch(batch, [[1], [1, 2], [1]])
            micro_batch(batch, [[1, 1], [1, 2]])
        assert Counter(cluster.numbers(name)[before:]) == {1: 12, 2: 4}


def test_other_queries_and_micro_batches_are_not_repeats(cluster, run, tmp_path):
    name, checkpoint = cluster.queue(), str(tmp_path / "checkpoint")
    steps = [
        (1, {"batch": 0, "checkpointLocation": checkpoint}),
        (0, {"batch": 0, "checkpointLocation": f"file://{checkpoint}/"}),
        (1, {"batch": 0, "checkpointLocation": f"{checkpoint}-copy"}),
        (1, {"batch": 0, "checkpointLocation": checkpoint, "query": "deleted"}),
        (1, {"batch": 0, "writeId": "job", "writeVersion": 0}),
        (1, {"batch": 0, "writeId": "job", "writeVersion": 0, "query": "deleted"}),
        (1, {"batch": 0, "writeId": "job"}),
        (1, {"batch": 1, "writeId": "job"}),
        (0, {"batch": 1, "writeId": "job"}),
    ]
    for new, options in steps:
        before = len(cluster.numbers(name))
        run(name, [[1]], **options)
        assert len(cluster.numbers(name)) == before + new, options


def test_an_earlier_write_version_skips_only_what_it_stored(cluster, run):
    name = cluster.queue(retain="log")
    for version, tasks in enumerate(([[1], [2]], [[3], [4]], [[5], [6]])):
        run(name, tasks, writeId="job", writeVersion=version)
    for _ in range(2):
        run(name, [[4, 3, 3, 5, 1]], writeId="job", writeVersion=1)
        assert cluster.numbers(name) == [1, 2, 3, 4, 5, 6, 3, 5, 1]
    cluster.expire(name)
    with pytest.raises(raftq.OffsetOutOfRange, match="new writeId"):
        run(name, [[7]], writeId="job", writeVersion=0)


@pytest.mark.parametrize("tasks", [[[3, 4], [5, 6]], [[6], [5], [4, 3]]])
def test_a_stream_of_release_2_continues_without_duplicates(cluster, run, tasks):
    name = cluster.queue()
    write_as_release_2(cluster, name, "query", 0, [[1], [2, 4]])
    write_as_release_2(cluster, name, "query", 1, [[3], [5, 6]])
    for _ in range(2):
        run(name, tasks, 1, checkpointLocation="anywhere")
    run(name, [[3]], 2, checkpointLocation="anywhere")
    assert cluster.numbers(name) == [1, 2, 4, 3, 5, 6, 4, 3]


def test_writes_of_release_2_that_start_again(cluster, run):
    name = cluster.queue()
    for version in range(2):
        write_as_release_2(cluster, name, "query", version, [[version + 1]])
    for version in range(2):
        run(name, [[version + 1]], writeId="query", writeVersion=version)
    assert cluster.numbers(name) == [1, 2]
    for batch in range(2):
        run(name, [[batch + 1]], batch)
    assert cluster.numbers(name) == [1, 2, 1, 2]


def test_a_retried_task_does_not_take_the_rows_of_other_tasks(cluster):
    name = cluster.queue()
    writer = QueueWriter(cluster.options(name), SCHEMA)
    results = [writer.write_task(iter([rows([1, 1])]), "random", 0, task) for task in (0, 1, 1)]
    assert results == [WriteResult(2, 0), WriteResult(2, 0), WriteResult(0, 2)]


def test_a_stalled_attempt_is_fenced_by_its_successor(cluster):
    name = cluster.queue()

    def stalled():
        yield rows([1])
        until(lambda: cluster.numbers(name), every=0.02)
        write(cluster, name, [rows([1, 2, 3])])
        yield rows([2, 3])

    with pytest.raises(raftq.ProducerFenced):
        write(cluster, name, stalled())
    assert cluster.numbers(name) == [1, 2, 3]


def version_of(kind, number):
    """The arguments of `run` for a version of a stream, a `foreachBatch` or a batch write."""
    versioned = {"writeId": "job", "writeVersion": number}
    stream = {"batch": number}
    return {"stream": stream, "foreachBatch": stream | versioned, "batch": versioned}[kind]


@pytest.mark.parametrize("kind", ["stream", "foreachBatch", "batch"])
@pytest.mark.parametrize("versions", [1, 2])
def test_a_task_that_starts_after_a_later_run_stores_nothing(cluster, plan, run, kind, versions):
    name = cluster.queue()
    late = plan(name, **version_of(kind, 0))
    for number in range(versions):
        run(name, [[], [number]], **version_of(kind, number))
    with pytest.raises(raftq.ProducerFenced, match="later run"):
        late.task(0, [rows([0])])
    run(name, [[versions - 1]], **version_of(kind, versions - 1))
    assert cluster.numbers(name) == list(range(versions))


CHANGING_REQUESTS = (
    (PipelineClient, "counter"),
    (PipelineClient, "open_producer"),
    (PipelineClient, "writer"),
    (PartitionWriter, "ready"),
)


class Stalled:
    """A task on a thread of its own, which pauses before its `step`-th request that changes something."""

    def __init__(self, monkeypatch, task, step):
        self._has_stopped, self._may_continue = threading.Event(), threading.Event()
        self._steps_left = step
        self._loop = None
        self.has_stalled = False
        self.result = self.error = None
        for owner, method in CHANGING_REQUESTS:
            monkeypatch.setattr(owner, method, self._stalling(getattr(owner, method)))
        self._thread = threading.Thread(target=self._run, args=[task])
        self._thread.start()
        assert self._has_stopped.wait(60)

    def _stalling(self, request):
        async def stalling(*arguments, **options):
            self._loop = self._loop or asyncio.get_running_loop()
            only_reads = request.__name__ == "counter" and not any(arguments[4:])
            if self._loop is asyncio.get_running_loop() and not only_reads:
                self._steps_left -= 1
                if self._steps_left == -1:
                    self.has_stalled = True
                    self._has_stopped.set()
                    self._may_continue.wait(60)  # Blocks the loop, as a pause does.
            return await request(*arguments, **options)

        return stalling

    def _run(self, task):
        try:
            self.result = task()
        except raftq.RaftqError as error:
            self.error = error
        finally:
            self._has_stopped.set()

    def finish(self):
        self._may_continue.set()
        self._thread.join()


def stalled_at_each_step(monkeypatch):
    """Functions that start a `Stalled` task, each one step further, until a task needs fewer steps."""
    tasks = []
    # A repeat of a new write hashes this many names, which would take most of the time.
    monkeypatch.setattr(write_history, "MAX_PRODUCERS", 10)
    for step in count():
        with monkeypatch.context() as patch:

            def stall(task, step=step, patch=patch):
                tasks.append(Stalled(patch, task, step))
                return tasks[-1]

            yield stall
        if not tasks[-1].has_stalled:
            return


@pytest.mark.parametrize("wakes", ["between tasks", "after the next version"])
def test_a_late_task_stores_nothing_twice_wherever_it_stalled(cluster, plan, run, monkeypatch, wakes):
    """The repeat gives its rows to other task numbers."""
    name = cluster.queue()
    for query, stall in enumerate(stalled_at_each_step(monkeypatch)):
        before = len(cluster.numbers(name))
        late = stall(partial(plan(name, 0, query).task, 2, [rows([1]), rows([2])]))
        repeat = plan(name, 0, query)
        results = [repeat.task(0, [rows([1])])]
        if wakes == "between tasks":
            late.finish()
        repeat.commit([*results, repeat.task(1, [rows([2, 1])])])
        if wakes == "after the next version":
            run(name, [[3]], 1, query)
            late.finish()
        assert late.error is None or isinstance(late.error, raftq.ProducerFenced)
        stored = Counter(cluster.numbers(name)[before:])
        assert stored == Counter({1: 2, 2: 1, 3: wakes == "after the next version"})


def test_tasks_of_a_repeat_neither_fence_each_other_nor_share_new_rows(cluster, plan, run, monkeypatch):
    name = cluster.queue()
    for query, stall in enumerate(stalled_at_each_step(monkeypatch)):
        before = len(cluster.numbers(name))
        run(name, [[1]], 0, query, commit=False)
        repeat = plan(name, 0, query)
        slow = stall(partial(repeat.task, 1, [rows([2])]))

        def batches(slow=slow, before=before):
            yield rows([1, 2])
            until(lambda: 2 in cluster.numbers(name)[before:], every=0.02)
            slow.finish()
            yield rows([3])

        repeat.commit([repeat.task(0, batches()), slow.result])
        assert sorted(cluster.numbers(name)[before:]) == [1, 2, 2, 3]


@pytest.mark.parametrize("kind", ["stream", "foreachBatch", "batch", "earlier version"])
def test_a_repeat_finds_what_was_stored_after_it_was_planned(cluster, plan, run, kind):
    name = cluster.queue(partitions=3)
    if kind == "earlier version":
        kind = "batch"
        run(name, [[0]], **version_of(kind, 1))
    earlier = plan(name, **version_of(kind, 0))
    repeat = plan(name, **version_of(kind, 0))
    earlier.commit([earlier.task(5, [rows(range(1, 20))])])
    repeat.commit([repeat.task(0, [rows(range(1, 10))]), repeat.task(1, [rows(range(10, 30))])])
    assert sorted(filter(None, cluster.numbers(name))) == list(range(1, 30))


def test_a_task_of_an_abandoned_version_is_fenced(cluster, plan, run):
    name = cluster.queue()

    def stalled():
        yield rows([1])
        until(lambda: cluster.numbers(name), every=0.02)
        run(name, [[3]], **version_of("batch", 1))
        yield rows([2])

    with pytest.raises(raftq.ProducerFenced):
        plan(name, **version_of("batch", 0)).task(1, stalled())
    assert cluster.numbers(name) == [1, 3]


def test_a_stream_without_failures_fences_nothing(cluster, run, monkeypatch):
    """Fencing takes requests for every task and partition, in every task."""
    name = cluster.queue()
    monkeypatch.delattr(PipelineClient, "open_producer")
    for batch in range(3):
        run(name, [[1], [2]], batch)
    assert cluster.numbers(name) == [1, 2] * 3


def test_a_late_task_does_not_disturb_a_checkpoint_that_was_put_back(cluster, plan, run):
    name = cluster.queue()
    late = plan(name, 2)
    for batch in (2, 0):
        run(name, [[batch]], batch)
    with pytest.raises(raftq.ProducerFenced):
        late.task(0, [rows([2])])
    run(name, [[0]], 0)
    assert cluster.numbers(name) == [2, 0]


def test_runs_are_ordered_although_the_clocks_of_their_drivers_differ(cluster, plan, run, monkeypatch):
    name = cluster.queue()
    with monkeypatch.context() as patch:
        patch.setattr(write_fencing, "time", SimpleNamespace(time_ns=lambda: 2 * time.time_ns()))
        ahead = plan(name, 0)
    ahead.task(0, [rows([1])])
    run(name, [[1, 2]], 0)
    with pytest.raises(raftq.ProducerFenced):
        ahead.task(1, [rows([2])])
    assert cluster.numbers(name) == [1, 2]


@pytest.mark.parametrize(
    "properties",
    [CONNECT | STREAM_SESSION, CONNECT, STREAM_SESSION],
    ids=["connect", "connect-outer-session", "thread-pool"],
)
def test_no_row_is_skipped_for_an_unknown_query(cluster, plan, run, properties):
    name, options = cluster.queue(), {"properties": properties, "writeId": "job"}
    for version in range(2):
        first = plan(name, writeVersion=version, **options)
        first.task(0, [rows([1])])
        retried = first.task(0, [rows([1, 2])])
        with pytest.warns(UserWarning, match="will be refused; set the option queryId"):
            first.commit([retried, first.task(1, [rows([1])])])
    for version in range(2):
        with pytest.raises(raftq.InvalidArgument, match=r"queryId.*trustWriteId"):
            run(name, [[3, 1]], writeVersion=version, **options)
    run(name, [[1, 1, 2]], writeVersion=1, trustWriteId=True, **options)
    assert cluster.numbers(name) == [1, 2, 1] * 2
    for query in ("monday", "monday", "tuesday"):
        run(name, [[1]], writeVersion=1, queryId=query, **options)
    run(name, [[1]], 1, "tuesday", writeId="job", writeVersion=1)
    assert cluster.numbers(name)[6:] == [1, 1]


class ConnectClient:
    """Like pyspark's, it has tags for each thread."""

    def __init__(self):
        self._thread = threading.local()

    def get_tags(self):
        return vars(self._thread).setdefault("tags", set())

    def job_properties(self):
        """What a task sees of a request from this thread."""
        tags = [f"SparkConnect_SessionTag_User__Session_1_Tag_{tag}" for tag in self.get_tags()]
        return {"spark.job.tags": ",".join([CONNECT["spark.job.tags"], *tags])}


@pytest.mark.parametrize("options", [{"writeVersion": 1}, {}])
def test_a_batch_write_through_connect_can_be_repeated_from_any_thread(cluster, run, options):
    name, client = cluster.queue(), ConnectClient()
    client.get_tags().add("own")
    sink.tag_requests(SimpleNamespace(client=client))
    assert "own" in client.get_tags()
    with ThreadPoolExecutor() as pool:
        for properties in (client.job_properties(), pool.submit(client.job_properties).result()):
            run(name, [[1]], properties=properties, writeId="job", **options)
    assert cluster.numbers(name) == [1]


def test_micro_batches_without_a_version_are_not_taken_for_repeats(cluster, run, monkeypatch):
    """The function of `foreachBatch` registers the source again, in the server's process."""
    monkeypatch.setenv("SPARK_CONNECT_LOCAL_URL", "sc://localhost")
    name, client = cluster.queue(), ConnectClient()
    sink.tag_requests(SimpleNamespace(client=client))
    options = {"properties": client.job_properties(), "writeId": "job"}
    run(name, [[1]], commit=False, **options)
    with pytest.raises(raftq.InvalidArgument, match="set writeVersion"):
        run(name, [[1]], **options)


@pytest.mark.parametrize(
    "options", [{"queryId": "query"}, {"queryId": "", "writeVersion": 0}, {"trustWriteId": "yes!"}]
)
def test_an_incomplete_identity_is_refused(cluster, options):
    with pytest.raises(raftq.InvalidArgument, match=f"option {next(iter(options))}"):
        QueueWriter(cluster.options("any", writeId="job", **options), SCHEMA)


@pytest.mark.parametrize("location", ["checkpoints/one", "hdfs:/checkpoints/one"])
def test_a_remote_checkpoint_does_not_depend_on_the_drivers_directory(cluster, run, tmp_path, monkeypatch, location):
    name = cluster.queue()
    monkeypatch.chdir(tmp_path)
    # Releases up to 0.5.0 resolved such a location in the driver's directory.
    for batch in range(2):
        run(name, [[1]], batch, checkpointLocation=tmp_path / location)
    for _ in range(2):
        run(name, [[2], [1]], 1, checkpointLocation=location)
    for directory in (tmp_path, tmp_path.parent):
        monkeypatch.chdir(directory)
        run(name, [[1]], 2, checkpointLocation=location)
    assert cluster.numbers(name) == [1, 1, 2, 1]


def test_a_local_checkpoint_is_known_by_its_directory(cluster, run, tmp_path, monkeypatch):
    name = cluster.queue()
    for directory in ("original", "copy"):
        (tmp_path / directory / "checkpoint").mkdir(parents=True)
        (tmp_path / directory / "checkpoint" / "metadata").touch()
        monkeypatch.chdir(tmp_path / directory)
        run(name, [[1]], 0, checkpointLocation="checkpoint")
    run(name, [[1]], 0, checkpointLocation="../original/checkpoint")
    assert cluster.numbers(name) == [1, 1]


def test_a_leader_dies_during_a_write(tmp_path):
    with live_cluster(tmp_path, nodes=3) as three:
        name = three.queue()

        def batches():
            for number in range(40):
                yield rows([number])
                if number == 20:
                    three.crash_leader(name)

        write(three, name, batches(), version=5)
        assert write(three, name, [rows(range(40))], version=5) == WriteResult(0, 40)
        assert three.numbers(name) == list(range(40))


def test_no_row_is_lost_when_the_conditions_do_not_hold(cluster):
    name = cluster.queue(retain="log")
    write(cluster, name, [rows([1, 2])])
    with pytest.warns(UserWarning, match="not deterministic"):
        write(cluster, name, [rows([2, 3])])
    assert cluster.numbers(name) == [1, 2, 3]
    cluster.expire(name)
    with pytest.raises(raftq.OffsetOutOfRange, match="idempotent"):
        write(cluster, name, [rows([3, 4])])
    write(cluster, name, [rows([3, 4])], idempotent="false")
    assert cluster.numbers(name) == [3, 4]


@pytest.mark.parametrize(
    ("columns", "text"),
    [
        ({"value": [b"x"]}, "column named body"),
        ({"body": [1]}, "binary or string"),
        ({"body": [b"x", None]}, "null"),
        ({"body": [b"x"], "headers": ["a"]}, "must be a map"),
        ({"body": [b"x"], "headers": [b"a"]}, "raw_headers"),
        ({"body": [b"x" * 101]}, "max_message_bytes"),
        ({"body": [b"x"], "key": [b"k" * 2000]}, "key .* at most"),
    ],
)
def test_wrong_input_is_refused(cluster, columns, text):
    name = cluster.queue(max_message_bytes=100)
    with pytest.raises(raftq.RaftqError, match=text):
        write(cluster, name, [pa.record_batch(columns)])
    assert not cluster.messages(name)


def test_a_missing_or_full_queue_fails_the_write(cluster):
    with pytest.raises(raftq.QueueNotFound):
        write(cluster, "absent", [rows([1])])
    name = cluster.queue(max_messages=8)
    with pytest.raises(raftq.QueueFull):
        write(cluster, name, [rows(range(30))], timeout="1s")
    cluster.client.update_queue(name, max_messages=None)
    write(cluster, name, [rows(range(30))])
    assert cluster.numbers(name) == list(range(30))


def test_the_drivers_login_reaches_executors_and_a_repeat_needs_to_read(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTQ_USER", "admin")
    monkeypatch.setenv("RAFTQ_PASSWORD", "a long test password")
    with live_cluster(tmp_path, admin_password="a long test password") as secure:
        name = secure.queue()
        secure.client.create_user("job", password="a long test password")
        secure.client.grant("job", ["send"], queues=name)
        monkeypatch.setenv("RAFTQ_USER", "job")
        options = {"servers": parse_url(secure.url).public_url, "queue": name, "writeId": "query"}
        writer = shipped(QueueWriter(options, SCHEMA))
        monkeypatch.delenv("RAFTQ_USER")
        monkeypatch.delenv("RAFTQ_PASSWORD")
        assert writer.write_task(iter([rows([1])]), "query", 3, 0) == WriteResult(1, 0)
        with pytest.raises(raftq.AccessDenied):
            writer.write_task(iter([rows([1, 2])]), "query", 3, 0)
        secure.client.grant("job", ["receive"], queues=name)
        assert writer.write_task(iter([rows([1, 2])]), "query", 3, 0) == WriteResult(1, 1)


def test_jobs_of_two_users_write_to_one_queue(tmp_path, monkeypatch):
    password = "a long test password"
    monkeypatch.setenv("RAFTQ_USER", "admin")
    monkeypatch.setenv("RAFTQ_PASSWORD", password)
    with live_cluster(tmp_path, admin_password=password) as secure:
        options = {"servers": parse_url(secure.url).public_url, "queue": secure.queue()}
        for user in ("billing", "shipping"):
            secure.client.create_user(user, password=password)
            secure.client.grant(user, ["send"], queues=options["queue"])
            login = {"user": user, "password": password}
            writer = QueueWriter(options | login | {"writeId": user}, SCHEMA)
            assert writer.write_task(iter([rows([1])]), user, 0, 0) == WriteResult(1, 0)


def test_a_repeat_does_not_publish_again_what_another_task_stored_and_has_expired(cluster, run):
    name = cluster.queue(retain_seconds=3600)
    run(name, [[], [1, 2]], writeId="job", commit=False)
    cluster.expire(name)
    with pytest.raises(raftq.OffsetOutOfRange, match="stored 2 messages"):
        run(name, [[1, 2]], writeId="job")
    assert cluster.numbers(name) == []


def test_a_repeat_goes_on_if_only_other_senders_messages_have_expired(cluster, plan, run):
    name = cluster.queue(retain_seconds=3600)
    first = plan(name, writeId="job")
    cluster.fill(name, [99])
    cluster.expire(name)
    first.task(1, [rows([1, 2])])
    run(name, [[1, 2, 3]], writeId="job")
    assert cluster.numbers(name) == [1, 2, 3]
