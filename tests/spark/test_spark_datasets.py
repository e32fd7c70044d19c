"""The map-reduce layer gives every task work, and only its own."""

import pickle
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow as pa
from pyspark import TaskContext, cloudpickle
from pyspark.sql.classic.dataframe import DataFrame

from raftq.errors import QueueNotFound
from raftq.spark import datasets
from raftq.spark.datasets import dataset_of, routed
from raftq.spark.shuffle import Shuffle
from raftq.spark.task_runner import TaskRunner


@pytest.mark.parametrize("tasks", [1, 2, 3, 8, 50])
def test_a_route_is_the_number_of_its_task(spark, tasks):
    rows = routed(spark.range(2 * tasks, numPartitions=1), "id", tasks)
    found = dict(rows.selectExpr("id", "spark_partition_id()").collect())
    assert found == {route: route % tasks for route in range(2 * tasks)}


@pytest.mark.parametrize("tasks", [2, 8])
def test_as_many_buckets_as_tasks_leave_no_task_empty(spark, tasks):
    def task_and_values(values):
        return TaskContext.get().partitionId(), sorted(values)

    numbers = dataset_of(spark, range(2 * tasks)).map(lambda number: [(number % tasks, number)])
    found = numbers.reduce(task_and_values, tasks=tasks).collect()
    assert found == [(task, [task, task + tasks]) for task in range(tasks)]


@pytest.mark.parametrize(
    "keys",
    [
        pytest.param([(7, 0, bucket) for bucket in range(4)], id="buckets of a partition"),
        pytest.param([(1 << 62, scan, 0) for scan in range(4)], id="scans of a backup"),
    ],
)
def test_an_audits_shuffle_leaves_no_task_empty(spark, keys):
    def send(name, output):
        for key in keys:
            output.add(key, name)

    with closing(Shuffle(TaskRunner(spark))) as shuffle:
        shuffle.map([partial(send, "second"), partial(send, "first")])
        found = shuffle.reduce(list, tasks_min=len(keys))
    assert sorted(found) == [[(key, ["second", "first"])] for key in keys]


@pytest.mark.parametrize(("size", "tasks"), [(0, 1), (19, 1), (30, 3), (700, 8), (2_050, 21)])
def test_work_is_spread_over_the_slots_once_it_is_worth_it(size, tasks):
    runner = TaskRunner(SimpleNamespace(sparkContext=SimpleNamespace(defaultParallelism=8)))
    assert runner.task_count(size, size_min=10, size_max=100) == tasks


def test_a_task_receives_only_its_own_values(spark, monkeypatch):
    def sent_to_tasks(rows, function, *schema):
        functions.append(cloudpickle.dumps(function))
        return map_in_arrow(rows, function, *schema)

    functions = []
    map_in_arrow = DataFrame.mapInArrow
    monkeypatch.setattr(DataFrame, "mapInArrow", sent_to_tasks)
    reads = [f"interval {number}" for number in range(6)]
    shares = dataset_of(spark, reads, tasks=3).map_tasks(lambda rows: [(0, list(dict(rows).values()))])
    assert shares.collect() == [reads[:2], reads[2:4], reads[4:]]
    [function] = functions
    assert b"interval" not in function
    assert dataset_of(spark, []).collect() == []


def test_results_keep_their_order_and_errors_their_type(spark):
    def fail():
        raise QueueNotFound("no such queue")

    tasks = TaskRunner(spark)
    assert tasks.run([lambda: "one", lambda: None]) == ["one", None]
    with pytest.raises(QueueNotFound, match="no such queue"):
        tasks.run([lambda: "one", fail])


@pytest.mark.parametrize("rows", [0, 2, 5_000])
def test_a_slice_of_a_table_travels_unchanged_and_without_the_rest(rows):
    whole = pa.table({"offset": range(100_000), "text": map(str, range(100_000))})
    data = datasets._dump([whole.slice(7, rows)])
    assert pickle.loads(data) == [whole.slice(7, rows)]
    assert len(data) < 1_000 + 10 * rows
