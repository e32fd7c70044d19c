"""A real project: PostgreSQL, gunicorn, a node and workers, each in processes of its own."""

import asyncio
import json
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from django_shop import Shop, stop
from support.contrib_processes import kill
from support.postgres_server import running_postgres
from support.waiting import until

import raftq
from raftq.embedded.launcher.processes import Processes

pytestmark = pytest.mark.cluster


@pytest.fixture
def postgres():
    with running_postgres() as server:
        yield server


@pytest.fixture
def cluster(tmp_path):
    cluster = Processes(1, data=tmp_path / "data")
    try:
        asyncio.run(cluster.start())
        yield cluster
    finally:
        cluster.kill_all()


@pytest.fixture
def database(postgres):
    url = urlsplit(postgres.url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": url.username}
    database |= {"PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}
    database["CONN_MAX_AGE"] = None  # Connections are kept, and nothing asks for health checks.
    return database


@pytest.fixture
def shop(database, cluster, tmp_path):
    shop = Shop(tmp_path, database, url=cluster.url, timeout=10, queue_options={"delivery_limit": 1000})
    shop.manage("migrate", "--run-syncdb")
    return shop


@contextmanager
def gunicorn(shop, *options):
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def get(path):
            with closing(HTTPConnection(*listener.getsockname(), timeout=100)) as connection:
                connection.request("GET", path)
                return connection.getresponse().status

        with shop.start(
            *("gunicorn", "--workers", 2, "--bind", f"fd://{listener.fileno()}", *options),
            "shop.wsgi",
            env={"HOME": str(shop.log.parent)},
            pass_fds=[listener.fileno()],
        ):
            yield get


def attempts(postgres, *names):
    """Wait until these have run."""

    def runs():
        rows = dict(postgres.query("SELECT name, attempt FROM shop_run"))
        return rows.keys() >= set(names) and [rows[name] for name in names]

    return until(runs)


@pytest.mark.parametrize(
    ("server", "worker"),
    [
        pytest.param(["--preload"], ["--processes", 1], id="preload"),
        pytest.param([], ["--concurrency", 2], id="threads", marks=pytest.mark.soak),
    ],
)
def test_a_site_loses_no_task_to_lost_connections_a_deploy_or_an_outage(shop, postgres, cluster, server, worker):
    worker = [*worker, "--backoff", "50ms", "--max-backoff", "500ms"]
    with gunicorn(shop, *server) as get:
        with shop.worker(*worker, env={"SHOP_RELEASE": "old"}) as old:
            paths = ["/ship/cancelled", "/ship/a", "/ship_async/b", "/ship/c"]
            assert [get(path) for path in paths] == [200] * 4
            assert attempts(postgres, "loaded", "a", "b", "c") == [1] * 4

            # The server drops the worker's idle connections, before each kind of task.
            for task in ("ship", "ship_async"):
                assert postgres.query(
                    "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity "
                    "WHERE query LIKE 'INSERT INTO \"shop_run\"%'"
                )
                assert get(f"/{task}/{task}") == 200
                assert attempts(postgres, task) == [1]

            # The site is deployed before its worker.
            assert get("/added/new") == 200
            shop.wait_for_log("UnknownTask: 'shop.tasks.added' is not declared")
            stop(old)

        cluster.kill("n1")
        with shop.worker(*worker) as new:
            assert get("/ship/refused") == 503
            shop.wait_for_log("cannot reach the queues")
            cluster.start_node("n1")
            assert attempts(postgres, "new") == [1]
            assert [get(f"/ship/after{number}") for number in range(4)] == [200] * 4
            attempts(postgres, *(f"after{number}" for number in range(4)))
            stop(new)

    names = [name for (name,) in postgres.query("SELECT name FROM shop_run WHERE name != 'loaded'")]
    assert len(names) == len(set(names)) == 10
    assert not {"cancelled", "refused"} & set(names)
    with raftq.Client(cluster.url) as client:
        left = client.describe_queue("default")
    assert (left.ready, left.in_flight, left.dead) == (0, 0, 0)


COMMITTING = ("commit", "raising-callback", "kill-after-commit", "kill-after-send")
UNDOING = ("rollback", "savepoint", "swallowed-error", "kill-before-commit")
FAULTS = ("worker", "node", "connections")


class OutboxCampaign:
    """Each order enqueues one task that workers run, and one to a queue that nobody consumes."""

    def __init__(self, shop, postgres, cluster, stack, seed):
        self.shop, self.postgres, self.cluster, self.stack = shop, postgres, cluster, stack
        self.random = random.Random(seed)
        self.get = stack.enter_context(gunicorn(shop, "--preload"))
        self.workers = []
        self.statuses = {}

    def start_worker(self):
        self.workers.append(self.stack.enter_context(self.shop.worker("--queue", "default")))

    def order(self, ending, name):
        self.statuses[name] = None
        with suppress(ConnectionError):
            self.statuses[name] = self.get(f"/checkout/{ending}/{name}")

    def run_round(self, number, fault):
        """Half of the orders race with the fault, and the rest are placed while it lasts."""
        endings = [*COMMITTING, *UNDOING, *["commit"] * 4]
        self.random.shuffle(endings)
        node = self.random.choice(self.cluster.names)
        with ThreadPoolExecutor(2) as pool:
            orders = [
                pool.submit(self.order, ending, f"{ending}.{number}.{position}")
                for position, ending in enumerate(endings)
            ]
            orders[self.random.randrange(len(orders) // 2)].result()
            if fault == "worker":
                kill(self.workers.pop(0))
            elif fault == "node":
                self.cluster.kill(node)
            else:
                self.postgres.query(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
                    "WHERE backend_type = 'client backend' AND pid != pg_backend_pid()"
                )
            for order in orders:
                order.result()
        if fault == "worker":
            self.start_worker()
        elif fault == "node":
            self.cluster.start_node(node)
        # This stands in for the 30 s after which the workers relay a dead process's rows.
        self.postgres.query("UPDATE raftq_outbox SET relay_at = now() RETURNING id")

    def names(self, table):
        rows = self.postgres.query(f"SELECT name FROM {table} WHERE name != 'loaded'")
        return [name for (name,) in rows]


@pytest.mark.parametrize(
    ("nodes", "workers", "rounds", "seed"),
    [
        pytest.param(1, 1, 3, 1, id="short"),
        pytest.param(3, 2, 30, 2, id="long", marks=[pytest.mark.soak, pytest.mark.timeout(1800)]),
    ],
)
def test_the_outbox_stores_a_task_exactly_if_its_transaction_committed(
    postgres, database, tmp_path, nodes, workers, rounds, seed
):
    with ExitStack() as stack:
        cluster = Processes(nodes, data=tmp_path / "data")
        stack.callback(cluster.kill_all)
        asyncio.run(cluster.start())
        shop = Shop(
            tmp_path,
            database,
            queues_allowed=["default", "witness"],
            url=cluster.url,
            outbox="default",
            queue_options={"delivery_limit": 1000, "visibility_timeout": "5s"},
        )
        shop.manage("migrate", "--run-syncdb")
        campaign = OutboxCampaign(shop, postgres, cluster, stack, seed)
        for _ in range(workers):
            campaign.start_worker()
        until(lambda: postgres.query("SELECT name FROM shop_run"))
        for number in range(rounds):
            campaign.run_round(number, FAULTS[number % len(FAULTS)])

        until(lambda: not postgres.query("SELECT id FROM raftq_outbox"), seconds=120, every=0.5)
        committed = campaign.names("shop_order")
        until(lambda: set(campaign.names("shop_run")) >= set(committed), every=0.5)
        assert set(campaign.names("shop_run")) == set(committed)
        stored = []
        with raftq.Client(cluster.url) as client:
            while messages := client.receive("witness", max_messages=100, wait=0):
                for message in messages:
                    stored += json.loads(message.body)["args"]
                    message.ack()
        assert sorted(stored) == sorted(committed)

    assert {name.split(".")[0] for name in committed} == set(COMMITTING)
    answered = {name for name, status in campaign.statuses.items() if status == 200}
    assert {name for name in answered if name.startswith("commit.")} <= set(committed)
    assert "stays in the outbox" in shop.log.read_text()
    print(f"{len(campaign.statuses)} requests, {len(committed)} committed")
