"""Whoever creates an application's auxiliary logs, none gets the data of an encrypted task in the clear."""

import re
import shlex
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

from raftq.cli.main import app as command_line
from raftq.embedded import Node
from raftq.errors import AccessDenied, InvalidArgument
from raftq.jobs import Jobs, current

pytestmark = pytest.mark.cluster

PASSWORD = "a-long-password"
KEYS = {"shop.cards": bytes(range(32))}
ARGUMENT, RESULT = "card-4111", "receipt-5500"


class Shop:
    """An application with an encrypted queue and a plain one, on a secured node."""

    def __init__(self, data, stack):
        self.data, self.stack = data, stack
        self.node = stack.enter_context(Node(data=data, admin_password=PASSWORD))
        self.admin = stack.enter_context(self.node.client())
        self.admin.create_user("web", password=PASSWORD)
        self.admin.grant("web", ["send"], queues="shop.raftq-flows")
        self.charged = []
        self.previous = []

    def url_of(self, user):
        return self.node.url.replace("://", f"://{user}:{PASSWORD}@")

    def process(self, *, keys=None, user="admin", keeps_receipts=False, prefix="shop.", **options):
        jobs = Jobs(self.url_of(user), queue_prefix=prefix, encryption_keys=keys or {}, **options)
        self.stack.enter_context(closing(jobs))

        @jobs.task(name="charge", queue="cards", keep_result=keeps_receipts)
        def charge(card):
            self.charged.append(card)
            return RESULT

        @jobs.task(name="mail", queue="mail")
        def mail(action="send"):
            if action == "report":
                current().report(1)
            return {"send": "sent", "report": "reported"}[action]

        @jobs.task(name="repeat", queue="last", delivery_limit=1)
        def repeat():
            self.previous += [job.result() for job in current().previous]

        count = jobs.task(name="count", queue="mail", keep_result=True)(lambda: 7)
        return SimpleNamespace(jobs=jobs, charge=charge, mail=mail, count=count, repeat=repeat)

    def encryption(self):
        return {
            queue.name.removeprefix("shop.raftq-"): bool(queue.config.get("encrypted"))
            for queue in self.admin.list_queues()
            if queue.name.startswith("shop.raftq-")
        }

    def has_on_disk(self, text):
        for path in self.data.rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                if text.encode() in path.read_bytes():
                    return True
        return False

    def begin_plain(self):
        """Create plain logs for flows, and only then the encrypted queue."""
        keyless = self.process()
        flow = flow_of(keyless, keyless.mail)
        keyless.jobs.worker("mail", burst=True).run()
        assert flow.result(60) == "sent"
        self.admin.create_queue("shop.cards", encrypted=True, dedup_window="1d", priorities=10)


@pytest.fixture
def shop(tmp_path):
    with ExitStack() as stack:
        yield Shop(tmp_path, stack)


def flow_of(process, task, *args):
    with process.jobs.flow() as flow:
        flow.add(task, *args)
    return flow.job


@pytest.mark.parametrize("has_plain_results", [False, True])
def test_a_process_without_the_key_cannot_make_the_plans_plain(shop, has_plain_results):
    keyless, web, full = shop.process(), shop.process(user="web"), shop.process(keys=KEYS)
    full.charge.enqueue(ARGUMENT)
    if has_plain_results:
        keyless.count.enqueue()
    with pytest.raises(AccessDenied, match="give the client its key"):
        flow_of(keyless, keyless.mail)
    with pytest.raises(AccessDenied, match="give the client its key"):
        flow_of(web, web.charge, ARGUMENT)
    flow_of(full, full.mail)
    for process, task in (keyless, keyless.mail), (web, web.charge):
        with pytest.raises(AccessDenied, match="give the client its key"):
            flow_of(process, task, ARGUMENT)
    assert shop.encryption() == {"flows": True, "journal": True, "results": not has_plain_results}
    assert not shop.has_on_disk(ARGUMENT)


def test_a_flow_that_is_refused_for_lack_of_the_key_leaves_plain_tasks_working(shop):
    shop.process(keys=KEYS).charge.enqueue(ARGUMENT)
    keyless = shop.process()
    with pytest.raises(AccessDenied, match="give the client its key"):
        flow_of(keyless, keyless.mail)
    assert shop.encryption() == {}
    counted = keyless.count.enqueue()
    keyless.jobs.worker("mail", burst=True).run()
    assert counted.result(60) == 7


def test_a_plain_task_is_sent_although_another_process_wins_the_race_for_the_log(shop, monkeypatch):
    async def while_another_creates_it(client, *, prefix, log, **_):
        await client.create_queue(prefix + log, index_keys=True)
        return False

    monkeypatch.setattr("raftq.jobs.core.task_queues.must_encrypt", while_another_creates_it)
    full = shop.process(keys=KEYS, keeps_receipts=True)
    counted = full.count.enqueue()
    with pytest.raises(InvalidArgument, match=r"raftq-results'.* without encryption"):
        full.charge.enqueue(ARGUMENT)
    full.jobs.worker("mail", burst=True).run()
    assert counted.result(60) == 7


@pytest.mark.parametrize("settings", [{"encryption_keys": KEYS}, {"queues": {"cards": {"encrypted": True}}}])
def test_a_sender_that_declares_the_encryption_stores_no_plain_plan(shop, settings):
    shop.begin_plain()
    web = shop.process(user="web")
    web.jobs.configure(**settings)
    with pytest.raises(InvalidArgument, match="without encryption"):
        flow_of(web, web.charge, ARGUMENT)
    assert not shop.has_on_disk(ARGUMENT)


def test_each_new_log_follows_an_encrypted_one(shop):
    shop.admin.create_queue("shop.raftq-schedules", encrypted=True)
    keyless = shop.process()
    keyless.count.enqueue()
    plain = Jobs(shop.url_of("admin"), queue_prefix="shop.", encryption_keys={})

    @plain.task(name="fail", queue="other")
    def fail():
        current().report(1)
        raise KeyError

    fail.enqueue()
    with closing(plain), working(plain):
        until(lambda: {"progress", "failures"} <= shop.encryption().keys())
    assert shop.encryption() == dict.fromkeys(["schedules", "results", "progress", "failures"], True)


def test_a_tool_without_the_key_creates_no_plain_log_of_aborts(shop):
    shop.admin.create_queue("shop.raftq-results", index_keys=True, encrypted=True)
    job = shop.process().mail.enqueue()
    [message] = shop.admin.receive("shop.mail", wait=60)
    message.nack(delay="1h")
    arguments = ["job", "abort", job.id, "--url", shop.url_of("admin")]
    done = CliRunner().invoke(command_line, arguments)
    assert done.exit_code == 0, done.output
    assert shop.encryption() == {"results": True, "aborts": True}


def test_a_sender_without_the_key_creates_the_result_log_that_the_encrypted_tasks_need(shop):
    full = shop.process(keys=KEYS, keeps_receipts=True)
    shop.admin.create_queue("shop.cards", encrypted=True, priorities=10)
    counted = shop.process(keeps_receipts=True).count.enqueue()
    charged = full.charge.enqueue(ARGUMENT)
    full.jobs.worker(burst=True).run()
    assert (full.jobs.get(counted.id).result(60), charged.result(60)) == (7, RESULT)
    assert not shop.has_on_disk(RESULT)
    assert not shop.admin.get_queue("shop.mail").config.get("encrypted")


def test_plain_tasks_need_no_key_while_no_encrypted_task_uses_a_log(shop):
    shop.process(keys=KEYS).charge.enqueue(ARGUMENT)
    keyless = shop.process()
    counted, reported = keyless.count.enqueue(), keyless.mail.enqueue("report")
    keyless.jobs.worker("mail", burst=True).run()
    assert (counted.result(60), reported.progress().done) == (7, 1)


@pytest.mark.parametrize("prefix", ["", "sh"])
def test_another_application_s_encryption_counts_for_nothing(shop, prefix):
    shop.process(keys=KEYS, keeps_receipts=True).charge.enqueue(ARGUMENT)
    shop.admin.create_queue("audit", encrypted=True)
    other = shop.process(prefix=prefix)
    flow = flow_of(other, other.mail)
    other.jobs.worker(burst=True).run()
    assert flow.result(60) == "sent"


def test_a_plain_result_log_serves_only_the_plain_flows_of_encrypted_plans(shop):
    shop.process().count.enqueue()
    full = shop.process(keys=KEYS)
    flow = flow_of(full, full.mail)
    with pytest.raises(InvalidArgument, match="raftq-results' was created without encryption"):
        flow_of(full, full.charge, ARGUMENT)
    web = shop.process(user="web", keys={"shop.raftq-flows": KEYS["shop.cards"]})
    stored = flow_of(web, web.charge, ARGUMENT)
    full.jobs.worker(burst=True).run()
    assert flow.result(60) == "sent"
    assert full.jobs.get(stored.id).result(60) == RESULT
    assert not shop.has_on_disk(ARGUMENT)
    assert not shop.has_on_disk(RESULT)


@pytest.mark.parametrize("place", ["add", "then", "on_failure"])
def test_a_sender_without_a_grant_on_the_encrypted_queue_stores_no_plain_plan(shop, place):
    def start():
        with web.jobs.flow() as flow:
            flow.add(web.mail)
            getattr(flow, place)(web.charge, ARGUMENT)

    shop.begin_plain()
    web = shop.process(user="web")
    with pytest.raises(InvalidArgument, match="without encryption"):
        start()
    flow_of(web, web.mail)
    assert not shop.has_on_disk(ARGUMENT)


def test_a_sender_with_any_grant_on_the_encrypted_queue_stores_no_plain_plan(shop):
    shop.begin_plain()
    shop.admin.grant("web", ["receive"], queues="shop.cards")
    web = shop.process(user="web")
    with pytest.raises(InvalidArgument, match="without encryption"):
        flow_of(web, web.charge, ARGUMENT)
    assert not shop.has_on_disk(ARGUMENT)


@pytest.mark.parametrize("keys", [KEYS, {"*": KEYS["shop.cards"]}], ids=["named", "any"])
def test_a_stored_plain_flow_finishes_in_a_queue_that_is_encrypted_later(shop, keys):
    old, full = shop.process(), shop.process(keys=keys)
    with old.jobs.flow() as flow:
        flow.add(old.charge, ARGUMENT)
        flow.then(old.repeat)
        flow.then(old.charge, ARGUMENT)
    shop.admin.delete_queue("shop.cards", force=True)
    full.jobs.worker(burst=True).run()
    assert shop.admin.get_queue("shop.cards").config["encrypted"]
    assert full.jobs.get(flow.job.id).result(60) == RESULT
    assert shop.previous == [RESULT]
    with pytest.raises(AccessDenied, match="does not have"):
        flow.job.result(60)
    assert not shop.has_on_disk(RESULT)


def test_a_step_without_the_key_does_not_take_an_encrypted_result_for_a_missing_one(shop):
    old, full = shop.process(), shop.process(keys=KEYS)
    with old.jobs.flow() as flow:
        flow.add(old.mail)
        flow.add(old.charge, ARGUMENT)
        flow.then(old.repeat)
    shop.admin.delete_queue("shop.cards", force=True)
    full.jobs.worker(["mail", "cards"], burst=True).run()
    old.jobs.worker("last", burst=True).run()
    [failed] = shop.admin.dead_letters("shop.last")
    assert failed.error.startswith("AccessDenied")
    assert shop.previous == []


def test_encrypted_flows_work_once_the_remedies_of_the_check_are_followed(shop):
    shop.begin_plain()
    full = shop.process(keys=KEYS)
    findings = [each for each in full.jobs.check().findings if each.name == "encryption"]
    assert {each.queue.removeprefix("shop.raftq-"): each.kind for each in findings} == {
        "results": "problem",
        "journal": "problem",
        "flows": "problem",
    }
    for finding in findings:
        for command in re.findall("`raftq ([^`]*)`", finding.remedy):
            arguments = [*shlex.split(command), "--url", shop.url_of("admin")]
            done = CliRunner().invoke(command_line, arguments)
            assert done.exit_code == 0, done.output
    assert full.jobs.check().problems == []
    flow = flow_of(full, full.charge, ARGUMENT)
    full.jobs.worker(burst=True).run()
    assert flow.result(60) == RESULT
    assert all(shop.encryption().values())
    assert not shop.has_on_disk(ARGUMENT)
    assert not shop.has_on_disk(RESULT)


def test_a_result_log_that_is_replaced_by_a_plain_one_gets_nothing_in_the_clear(shop):
    shop.admin.create_queue("shop.cards", encrypted=True, priorities=10)
    full = shop.process(keys={"*": bytes(32)}, keeps_receipts=True)
    with working(full.jobs, "cards"):
        assert full.charge.enqueue(ARGUMENT).result(60) == RESULT
        shop.admin.delete_queue("shop.raftq-results", force=True)
        shop.admin.create_queue("shop.raftq-results", index_keys=True)
        job = full.charge.enqueue(ARGUMENT)
        assert job.result(60) == RESULT
    assert not shop.has_on_disk(RESULT)


ANY = {"*": KEYS["shop.cards"]}
NAMED = {f"shop.{name}": ANY["*"] for name in ("cards", "mail", "raftq-results", "raftq-flows", "raftq-journal")}


def test_the_key_for_any_queue_encrypts_every_new_queue_and_log(shop):
    full = shop.process(keys=ANY, keeps_receipts=True, queues={"cards": {"dead_letter_queue": "shop.dead"}})
    sent = full.charge.enqueue(ARGUMENT), flow_of(full, full.charge, ARGUMENT), flow_of(full, full.mail, "report")
    full.jobs.worker(burst=True).run()
    assert [job.result(60) for job in sent] == [RESULT, RESULT, "reported"]
    queues = {queue.name: queue.config.get("encrypted") for queue in shop.admin.list_queues() if "shop." in queue.name}
    assert queues.keys() >= {"shop.dead", "shop.raftq-progress", *NAMED}
    assert all(queues.values())
    assert not shop.has_on_disk(ARGUMENT)
    assert not shop.has_on_disk(RESULT)


@pytest.mark.parametrize("keys", [ANY, NAMED], ids=["any", "named"])
def test_a_plain_queue_that_a_key_fits_takes_no_new_call_and_is_drained(shop, keys):
    old = shop.process()
    with old.jobs.flow() as flow:
        flow.add(old.mail)
        flow.add(old.count)
    stored = old.count.enqueue(), flow.job
    new = shop.process(keys=keys, keeps_receipts=True)  # Its new queue's results do not fit the old log.
    for send in new.mail.enqueue, lambda secret: flow_of(new, new.mail, secret):
        with pytest.raises(InvalidArgument, match=r'is not encrypted.*a new queue.*"encrypted": False'):
            send(ARGUMENT)
    assert "shop.mail" in {each.queue for each in new.jobs.check().problems if each.name == "encryption"}
    new.jobs.worker(burst=True).run()
    assert [job.result(60) for job in stored] == [7, 7]
    assert not shop.has_on_disk(ARGUMENT)

    declared = shop.process(keys=keys, queues={"mail": {"encrypted": False}})
    job = declared.count.enqueue()
    declared.jobs.worker("mail", burst=True).run()
    assert job.result(60) == 7


def test_a_plain_queue_that_replaces_an_encrypted_one_gets_nothing_with_the_key_for_any_queue(shop):
    full = shop.process(keys=ANY)
    full.charge.enqueue("first")
    shop.admin.delete_queue("shop.cards", force=True)
    shop.process().charge.enqueue("plain")
    with pytest.raises((AccessDenied, InvalidArgument), match="not encrypted"):
        full.charge.enqueue(ARGUMENT)
    assert not shop.has_on_disk(ARGUMENT)


def add_schedule(process, queue):
    process.jobs.task(name="tick", queue=queue, every="1d", catch_up="25h", keep_result=True)(lambda: RESULT)


@pytest.mark.parametrize("keys", [ANY, NAMED], ids=["any", "named"])
@pytest.mark.usefixtures("known_schedules")
def test_a_plain_queue_that_a_key_fits_takes_no_tick_unless_it_is_declared_plain(shop, keys):
    stored = shop.process(queues={"mail": {"dedup_window": "2d"}}).count.enqueue()
    new = shop.process(keys=keys)
    add_schedule(new, "mail")
    with pytest.raises(InvalidArgument, match=r"schedule 'tick'.*is not encrypted.*a new queue"):
        new.jobs.worker("mail", burst=True).run()
    assert stored.result(60) == 7
    assert not shop.has_on_disk(RESULT)

    declared = shop.process(keys=keys, queues={"mail": {"encrypted": False}})
    add_schedule(declared, "mail")
    declared.jobs.worker("mail", burst=True).run()
    assert shop.has_on_disk(RESULT)


@pytest.mark.usefixtures("known_schedules")
def test_the_results_of_a_new_queue_hold_up_no_stored_job(shop):
    stored = shop.process().count.enqueue()
    new = shop.process(keys=ANY)
    add_schedule(new, "ticks")
    worker = new.jobs.worker(burst=True)
    worker.run()
    assert stored.result(60) == 7
    assert worker.stats.succeeded >= 2  # The tick too.
    assert not shop.has_on_disk(RESULT)


def declare_failure(process, *, queue, on_failure_queue, alarms):
    def fail(card):
        raise KeyError(card)

    def alarm(card):
        alarms.append(card)
        return RESULT

    on_failure = process.jobs.task(name="alarm", queue=on_failure_queue, keep_result=True)(alarm)
    return process.jobs.task(name="fail", queue=queue, delivery_limit=1, on_failure=on_failure)(fail)


def test_a_stored_job_has_its_on_failure_in_a_new_queue(shop):
    old, new, alarms = shop.process(), shop.process(keys=ANY), []
    old.count.enqueue()
    declare_failure(old, queue="mail", on_failure_queue="alarms", alarms=alarms).enqueue("old")
    declare_failure(new, queue="mail", on_failure_queue="alarms", alarms=alarms)
    new.jobs.worker(burst=True).run()
    assert alarms == ["old"]
    assert not shop.has_on_disk(RESULT)


def test_a_new_queue_with_a_plain_on_failure_waits_and_holds_up_no_stored_job(shop, caplog):
    stored = shop.process().count.enqueue()
    new, alarms = shop.process(keys=ANY), []
    waiting = declare_failure(new, queue="cards", on_failure_queue="mail", alarms=alarms).enqueue(ARGUMENT)
    new.jobs.worker(burst=True).run()
    assert (stored.result(60), waiting.status().state, alarms) == (7, "ready", [])
    assert "leaves out 'shop.cards'" in caplog.text
    assert not shop.has_on_disk(ARGUMENT)


def test_a_new_queue_with_a_plain_dead_letter_queue_holds_up_no_stored_job(shop, caplog):
    options = {"dead_letter_queue": "shop.dead"}
    stored = shop.process(queue_options=options).count.enqueue()
    new = shop.process(keys=ANY, queue_options=options)
    with pytest.raises(InvalidArgument, match="must both be encrypted"):
        new.charge.enqueue(ARGUMENT)
    new.jobs.worker(burst=True).run()
    assert stored.result(60) == 7
    cards = shop.admin.get_queue("shop.cards").config
    assert (cards["encrypted"], cards.get("dead_letter_queue")) == (True, None)
    assert "'shop.cards' keeps its dead letters itself" in caplog.text
