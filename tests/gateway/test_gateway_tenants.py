"""Two applications share a secured cluster, and one writes arbitrary records wherever it may.

The shop has no prefix, so every name looks like one of its own. The bank has encrypted tasks. All tools
and the shop's worker then run with an administrator's grants.
"""

import json
import logging
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from dashboard_support import LOGIN, Visitor
from gateway_support import Site, until
from tenant_records import TIMESTAMPS, Mutator, nested, reserved_names
from typer.testing import CliRunner

import raftq
from raftq.base.queue_options import labels_of
from raftq.base.reserved_names import DEAD_QUEUE_HEADER, OwnLabels
from raftq.base.schedule_records import ScheduleRecord, Tick
from raftq.cli.main import app as command_line
from raftq.client.encryption import Keyring
from raftq.client.internal.control_requests import ControlRequests, put_schedule_record
from raftq.client.transport.connection import Connection
from raftq.embedded.admin_port import metrics_page
from raftq.errors import AccessDenied, InvalidArgument, RaftqError
from raftq.jobs import Jobs, Retry, current

pytestmark = pytest.mark.cluster

SECRET = "the-banks-marked-secret"
BANK_ERROR = "the bank's own error"
"""No view of the shop may show it, although the tools have the bank's key."""
KEY = bytes(range(32))
BANK_QUEUES = "bank.default", "bank.vault", "bank.raftq-flows"
SHOP_QUEUES = "default", "forwarding", "letters", "raftq-flows"
SHOP_LOGS = "results", "journal", "progress", "aborts", "failures"
ROUNDS = 3
SAMPLED_JOBS = 8


@contextmanager
def working(jobs):
    worker = jobs.worker(shutdown_timeout=1)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(worker.run)
        try:
            yield running
        finally:
            worker.stop()
            running.result()


def declare_shop(jobs):
    def fail(*_):
        current().report(1, 2, cursor={"page": [1]})
        raise ValueError("no stock")

    def wait(*_):
        current().report(1, 2, cursor=[current().progress and 1])
        raise Retry("1h")

    jobs.task(name="nightly", cron="0 3 1 1 *", timezone="Europe/Paris")(lambda: None)
    jobs.task(name="often", every=1)(lambda: None)
    return SimpleNamespace(
        jobs=jobs,
        echo=jobs.task(name="echo", keep_result=True)(lambda value: value),
        fail=jobs.task(name="fail", keep_result=True, delivery_limit=1)(fail),
        forward=jobs.task(name="forward", queue="forwarding", delivery_limit=1)(fail),
        wait=jobs.task(name="wait")(wait),
    )


class TenantSite:
    def __init__(self, directory, stack):
        self.directory = directory
        self.stack = stack
        self.faults = []
        site = Site(directory / "data", admin_password=LOGIN["password"])
        self.site = stack.enter_context(closing(site))
        self.admin = stack.enter_context(raftq.Client(site.url, **LOGIN))
        self.admin_token = self.admin.create_token("admin").secret
        self.keys = {f"bank.{name}": [KEY] for name in ("vault", "raftq-results", "raftq-flows")}
        endpoint = site.gateway(client_options=LOGIN, encryption_keys=self.keys)
        self.visitor = Visitor(endpoint).log_in(**LOGIN)

    def files(self):
        contents = []
        for path in self.directory.rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                contents.append(path.read_bytes())
        return contents

    def node_metrics(self):
        async def scrape():
            return (await metrics_page(self.site.cluster.nodes["n1"]._runtime._node)()).body

        return self.site.run(scrape())

    def user(self, name, *patterns):
        self.admin.create_user(name)
        for pattern in patterns:
            self.admin.grant(name, ["send", "receive", "manage"], queues=pattern)
        return self.admin.create_token(name).secret

    def jobs(self, token, **options):
        return self.stack.enter_context(closing(Jobs(self.site.url, token=token, **options)))

    def shop(self, token):
        queues = {"forwarding": {"dead_letter_queue": "letters"}}
        return declare_shop(self.jobs(token, queues=queues))

    def run(self, *words, must_succeed=False):
        """Run a command. It may refuse, but it neither crashes nor controls the terminal."""
        keys = ",".join(f"{name}={KEY.hex()}" for name in self.keys)
        variables = {"RAFTQ_URL": self.site.url, "RAFTQ_TOKEN": self.admin_token}
        variables["RAFTQ_ENCRYPTION_KEYS"] = keys
        result = CliRunner().invoke(command_line, words, env=variables)
        if not isinstance(result.exception, SystemExit | None):
            self.faults.append(f"{words!r:.200} crashed: {result.exception!r:.200}")
            logging.getLogger(__name__).error("a command crashed", exc_info=result.exc_info)
        elif must_succeed and result.exit_code:
            self.faults.append(f"{words!r:.200} failed: {result.stderr!r:.200}")
        if {"\x1b", "\x00", "\u202e"} & set(result.output):
            self.faults.append(f"{words!r:.200} printed a control character")
        return result.stdout

    def rows(self, command, action, *words, must_succeed=False):
        """Run a command as text and as JSON, and return its objects."""
        self.run(command, action, *words, must_succeed=must_succeed)
        lines = self.run(command, action, "--json", *words, must_succeed=must_succeed)
        return [json.loads(line, parse_constant=self._no_json) for line in lines.splitlines()]

    def _no_json(self, constant):
        self.faults.append(f"{constant} is no JSON")

    def page(self, path, *, must_succeed=True, **query):
        target = f"{path}?{urlencode(query, errors='backslashreplace')}"
        response = self.visitor.get(target)
        if response.status >= (300 if must_succeed else 500) or "<img src=x" in response.text:
            self.faults.append(f"{target:.200} gave {response.status}")
        return response.text

    def press(self, path, **fields):
        response = self.visitor.post(path, **fields)
        if response.status == 500:
            self.faults.append(f"{path} with {fields!r:.200} crashed")


def open_bank(world):
    """Return the bank's jobs: a succeeded, a dead, and waiting ones, and flows."""
    token = world.user("bank", "bank.*")
    queues = {"vault": {"encrypted": True}}
    jobs = world.jobs(token, queue_prefix="bank.", queues=queues, encryption_keys=world.keys)

    def refuse(secret):
        current().report(1, cursor=secret)
        raise ValueError(f"{BANK_ERROR} quotes {secret}")

    pay = jobs.task(name="pay", queue="vault", keep_result=True)(lambda secret: secret)
    fail = jobs.task(name="refuse", queue="vault", keep_result=True, delivery_limit=1)(refuse)
    note = jobs.task(name="echo", delivery_limit=1)(lambda number: 1 / number)
    first = pay.enqueue(SECRET)
    keyless = world.jobs(token, queue_prefix="bank.")
    with suppress(RaftqError), keyless.flow() as plain:  # It must not leave plain logs behind.
        plain.add(keyless.remote("echo"), value=1)
    with jobs.flow() as ended:
        ended.add(pay, SECRET)
        ended.then(pay, SECRET)
    found = [ended.job, first, fail.enqueue(SECRET), note.enqueue(0)]
    with working(jobs):
        until(lambda: [job.status().state for job in found] == ["acked", "acked", "dead", "dead"])
    with jobs.flow() as waiting:
        waiting.add(pay, SECRET)
    later = pay.using(delay="1h").enqueue(SECRET)
    return [*found, waiting.job, later, note.using(delay="1h").enqueue(1), note.enqueue(1)]


def record_traffic(monkeypatch):
    """Return a list that gets the frames which nodes send to any client."""
    frames, take = [], Connection._take

    def record(connection, frame):
        frames.append(bytes(frame.body))
        take(connection, frame)

    monkeypatch.setattr(Connection, "_take", record)
    return frames


def places_with(text, world, traffic, caplog):
    """Return where the text is readable. A worker's own log does not count, because it keeps its tracebacks."""
    others = [caplog.handler.format(each) for each in caplog.records if each.name != "raftq.worker"]
    contents = {
        "files": world.files(),
        "logs": [line.encode(errors="replace") for line in others],
        "metrics": [world.page("/metrics").encode(), world.node_metrics()],
        "traffic": traffic,
    }
    assert all(map(any, contents.values()))
    return {place for place, parts in contents.items() if any(text.encode() in part for part in parts)}


def view_of_bank(world, jobs):
    commands = [(action, queue) for action in ("list", "schedules") for queue in BANK_QUEUES]
    commands += [("show", job.id) for job in jobs]
    view = {words: world.run("job", *words, "--json", must_succeed=True) for words in commands}
    view["sends"] = {each.name: each.published for each in world.admin.queue_stats() if each.name.startswith("bank.")}
    return view


def open_shop(world, shop, client):
    """Let the shop write records of every kind. Return its jobs, and the records by their queues."""
    client.create_queue("letters")
    with shop.jobs.flow() as failing:
        failing.add(shop.echo, 1)
        failing.then(shop.fail, 2)
    with shop.jobs.flow() as waiting:
        waiting.add(shop.echo, 1)
        waiting.then(shop.wait, 2)
    dead, retrying = shop.fail.enqueue({"a": 1.5}), shop.wait.enqueue("x")
    done, aborted = shop.echo.enqueue([1, "a"]), shop.wait.enqueue("y")
    forwarded = shop.forward.enqueue(1)
    with working(shop.jobs):
        until(lambda: failing.job.status().state == dead.status().state == "dead")
        until(lambda: retrying.status().state == aborted.status().state == "delayed")
        until(lambda: client.queue_stats("letters")[0].published)
        done.result()
        aborted.abort()
    names = [*SHOP_QUEUES, *(f"raftq-{log}" for log in SHOP_LOGS)]
    records = {name: list(world.admin.reader(name, follow=False)) for name in names}
    assert all(records.values()), records
    return [job.id for job in (failing.job, waiting.job, dead, retrying, done, forwarded)], records


def write_records(world, client, records, mutator):
    for name, messages in records.items():
        for message in mutator.random.choices(messages, k=12):
            headers = mutator.headers() | mutator.random.choice([{}, dict(message.headers)])
            timestamp = mutator.random.choice([None, None, *TIMESTAMPS])
            body = mutator.body(message.body)
            options = {"key": message.key, "headers": headers, "timestamp": timestamp}
            try:
                client.send(name, body, **options)
            except AccessDenied:  # The shop could have stored a false origin at feature level 9.
                assert DEAD_QUEUE_HEADER in headers
                world.admin.send(name, body, **options)
        with suppress(InvalidArgument):
            cursor = mutator.random.choice(reserved_names("cursor")) + mutator.valid_text(40)
            reader = client.reader(name, cursor=cursor, follow=False)
            list(reader)
            reader.commit()
    for name in "default", "forwarding", "raftq-flows":
        for message in client.receive(name, max_messages=4, wait=0):
            message.nack(reject=True, reason=mutator.valid_text())


@contextmanager
def arbitrary_labels(client, names, mutator):
    """Set labels for a while. Some of them close the shop's own queues."""
    before = {name: labels_of(client.get_queue(name).config) for name in names}
    for name in names:
        chosen = [*mutator.random.sample(reserved_names("label"), 2), "note"]
        with suppress(InvalidArgument):
            client.update_queue(name, labels=OwnLabels({label: mutator.valid_text() for label in chosen}))
    yield
    for name, labels in before.items():
        added = labels_of(client.get_queue(name).config)
        client.update_labels(name, OwnLabels(dict.fromkeys(added) | labels))


def write_claims(client, bank_jobs):
    """Store flows that name the bank's jobs as their members, and return their ids."""
    ids = []
    for number, job in enumerate(bank_jobs):
        queue, partition, offset, token = job.id.split(":")
        call = json.dumps({"task": "echo", "id": token, "args": [1]})
        plan = {"format": 1, "step_sizes": [1], "calls": [{"queue": queue, "body": call}]}
        body = json.dumps({"task": "raftq.flow", "id": f"claim{number}", "plan": plan})
        receipt = client.send("raftq-flows", body.encode())
        jobs = {"batches": [None], "rows": [[0, int(partition), int(offset), 0]]}
        sent = {"type": "sent", "is_complete": True, "jobs": jobs}
        client.send("raftq-journal", json.dumps(sent).encode(), key=b"claim%d" % number)
        ids.append(f"raftq-flows:0:{receipt.offset}:claim{number}")
    return ids


def write_extremes(client):
    """Store what a seed may miss: a deep argument, and a tick at a time that has no date."""
    client.send("default", b'{"task":"echo","id":"deep","args":[%s]}' % nested(600).encode())
    last = 1 << 62
    tick = Tick(last, "bank.default", last, is_sent=True, position=(0, 0))
    late = ScheduleRecord("default late", "bank.", "echo", "0 6 * * *", tick=tick, skipped=(last, last))
    client._bridges[-1].run(put_schedule_record(ControlRequests(client._inner), late, late))


def look_at_everything(world, real_ids, generator):
    """Run the listings. Return the ids of the shop's real jobs, and of a sample of the others."""
    listed = world.rows("job", "list", must_succeed=True)
    listed += world.rows("job", "list", "--state", "succeeded", must_succeed=True)
    assert {"bank.default", "bank.vault", "default"} <= {row["queue"] for row in listed} or (world.faults)
    world.rows("job", "schedules", must_succeed=True)
    world.rows("queue", "list", must_succeed=True)
    world.rows("cluster", "status")
    for path in "/ui", "/ui/jobs", "/ui/cluster", "/metrics":
        world.page(path)
    for queue in SHOP_QUEUES:
        world.rows("dead", "list", queue, must_succeed=True)
        world.rows("dead", "peek", queue, "--limit", "5", must_succeed=True)
        for tab in "", "/dead", "/move", "/edit":
            world.page(f"/ui/queues/{queue}{tab}", must_succeed=False)  # A label can hide it.
        world.page(f"/ui/queues/{queue}/messages", view="log")
        world.page("/ui/jobs/list", queue=queue)
        world.page("/ui/jobs/list", queue=queue, state="succeeded")
    for action in "describe", "why", "cursors", "keys":
        world.rows("queue", action, generator.choice(SHOP_QUEUES))
    world.page(f"/ui/queues/raftq-{generator.choice(SHOP_LOGS)}/messages", view="log")
    others = [row["id"] for row in listed if row["queue"] in SHOP_QUEUES]
    ids = real_ids + generator.sample(others, min(len(others), SAMPLED_JOBS))
    for job_id in ids:
        world.rows("job", "show", "--", job_id)
        world.page("/ui/jobs/job", id=job_id, must_succeed=False)
    return ids


def act_on_the_shop(world, ids, generator):
    for job_id in ids:
        action = generator.choice(["run", "retry", "cancel", "abort"])
        if generator.random() < 0.5 or not job_id.isprintable():
            world.run("job", action, *generator.choice([[], ["--json"]]), "--", job_id)
        else:
            world.press(f"/ui/jobs/job/{action}", id=job_id)
    world.run("job", "retry", "--queue", "raftq-flows", "--task", "raftq.flow")
    world.press("/ui/jobs/retry", queue="forwarding", task="forward")
    world.press("/ui/jobs/run", queue="default", task="wait")
    world.run("dead", "return", "forwarding")
    world.run("dead", "redrive", "default")


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 30))])
def test_one_application_reaches_nothing_of_another(seed, tmp_path, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    generator = random.Random(seed)
    traffic = record_traffic(monkeypatch)
    with ExitStack() as stack:
        world = TenantSite(tmp_path, stack)
        bank_jobs = open_bank(world)
        before = view_of_bank(world, bank_jobs)
        assert f"quotes {SECRET}" in str(before)
        token = world.user("shop", *SHOP_QUEUES, "raftq-*")
        client = stack.enter_context(raftq.Client(world.site.url, token=token))
        real_ids, records = open_shop(world, world.shop(token), client)
        with pytest.raises(RaftqError, match="permission"):
            client.send("bank.default", b"")

        tokens = [job.id.rpartition(":")[2] for job in bank_jobs]
        foreign = ["bank.", *BANK_QUEUES, *(job.id for job in bank_jobs), *tokens, *range(5)]
        mutator = Mutator(generator, foreign)
        write_extremes(client)
        for _ in range(ROUNDS):
            write_records(world, client, records, mutator)
            with arbitrary_labels(client, generator.sample(list(records), 3), mutator):
                ids = look_at_everything(world, real_ids, generator)
        claims = write_claims(client, bank_jobs)
        for claim in claims:
            if BANK_ERROR in world.run("job", "show", claim):
                world.faults.append(f"{claim} shows the bank's error")
        for claim in claims[::2]:
            world.run("job", "abort", claim)
        act_on_the_shop(world, ids, generator)

        shop = world.shop(world.admin_token)
        monkeypatch.setattr(sys, "path", list(sys.path))
        monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(jobs=shop.jobs))
        world.run("worker", "--app=shop:jobs", "--check")
        assert json.loads(world.run("worker", "--app=shop:jobs", "--check", "--json"))
        shop = world.shop(world.admin_token)
        with shop.jobs.flow() as last:
            last.add(shop.echo, "still works")
        with working(shop.jobs) as running:
            until(lambda: running.done() or last.job.status().state == "acked", seconds=120)
            for claim in claims[1::2]:
                world.run("job", "abort", claim)
        look_at_everything(world, real_ids, generator)

        after = view_of_bank(world, bank_jobs)
        world.faults += [
            f"the bank's {name} has changed from {view} to {after[name]}"
            for name, view in before.items()
            if view != after[name]
        ]
        assert not world.faults, "\n".join(world.faults)
        assert places_with("still works", world, traffic, caplog) >= {"files", "traffic"}
        assert not places_with(SECRET, world, traffic, caplog)
    assert f"{BANK_ERROR} quotes {SECRET}" in caplog.text  # In the worker's log.
    assert not any(SECRET.encode() in content for content in world.files())


def test_the_search_for_secrets_finds_planted_leaks(tmp_path, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    traffic = record_traffic(monkeypatch)
    monkeypatch.setattr(Keyring, "seal_error", lambda _keyring, _key, error: error)
    with ExitStack() as stack:
        world = TenantSite(tmp_path, stack)
        open_bank(world)
        assert places_with(SECRET, world, traffic, caplog) == {"files", "traffic"}
        logging.getLogger("raftq.node").info(SECRET)
        assert "logs" in places_with(SECRET, world, traffic, caplog)
        world.admin.create_queue(SECRET)  # Metrics name the queues.
        until(lambda: "metrics" in places_with(SECRET, world, traffic, caplog))


def test_the_user_of_a_filtered_subscription_gets_no_other_secret(tmp_path, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    traffic = record_traffic(monkeypatch)
    with ExitStack() as stack:
        world = TenantSite(tmp_path, stack)
        world.admin.create_queue("prices", delivery_limit=1)
        world.admin.subscribe("prices", "shop", filter={"to": "shop"})
        token = world.user("partner")
        world.admin.grant("partner", ["receive", "manage"], queues="prices~shop")
        names = ["shop", SECRET] * 2
        bodies = [f"for {name}".encode() for name in names]
        world.admin.send_many("prices", bodies, keys=bodies, headers=[{"to": name} for name in names])
        partner = stack.enter_context(raftq.Client(world.site.url, token=token))
        [first] = partner.receive("prices", subscription="shop", max_messages=1, wait=30)
        first.nack()
        assert [each.body for each in partner.dead_letters("prices", subscription="shop")] == [b"for shop"]
        partner.why("prices", subscription="shop")
        partner.describe_queue("prices")
        key = world.admin.create_access_key("partner")
        sqs = world.site.sqs(world.visitor.endpoint, key.id, key.secret)
        [leased] = sqs.receive_message(QueueUrl="prices~shop", WaitTimeSeconds=20)["Messages"]
        assert leased["Body"] == "for shop"
        assert "traffic" in places_with("for shop", world, traffic, caplog)
        assert places_with(SECRET, world, traffic, caplog) == {"files"}  # The queue is plain.
        world.admin.receive("prices", max_messages=4, wait=30)
        assert "traffic" in places_with(SECRET, world, traffic, caplog)
