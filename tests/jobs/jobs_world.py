"""A node for a whole module, an application with a prefix of its own for each test, and its worker."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from raftq.embedded.testing import ControlledCluster
from raftq.jobs import Jobs

_prefixes = (f"t{number}." for number in itertools.count())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ControlledCluster(data=tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture
def prefix():
    return next(_prefixes)


@pytest.fixture
def create(cluster, prefix):
    """Each call stands for one more process of the same application."""
    created = []

    def create(**options):
        created.append(Jobs(cluster.url, queue_prefix=prefix, **options))
        return created[-1]

    yield create
    for jobs in created:
        jobs.close()


@pytest.fixture
def jobs(create):
    return create()


@contextmanager
def working(jobs, *queues, **options):
    worker = jobs.worker(queues or None, **options)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(worker.run)
        try:
            yield worker
        finally:
            worker.stop()
            running.result()
