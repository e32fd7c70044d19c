"""A later version of an application meets the queues of an earlier one."""

import re
import shlex

import jobs_world as world
import pytest
from support.waiting import until
from typer.testing import CliRunner

from raftq.cli.main import app as command_line
from raftq.errors import InvalidArgument

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs


def declare(jobs, name="task", **options):
    return jobs.task(name=name, **options)(lambda account="": None)


def start_worker(jobs, caplog, *queues):
    caplog.clear()
    jobs.worker(queues or None, burst=True).run()
    return "\n".join(each.getMessage() for each in caplog.records if each.levelname == "WARNING")


def test_a_declared_key_is_refused_until_the_queue_can_honor_it(create, client, prefix, caplog):
    plain = declare(create())
    waiting = plain.enqueue()
    jobs = create()
    declare(jobs)
    charge = declare(jobs, "charge", key="{account}")
    with pytest.raises(InvalidArgument, match=r"charge has a key.*a new queue"):
        charge.enqueue("acme")
    with pytest.raises(InvalidArgument, match="has a key"), jobs.batch() as batch:
        batch.add(charge, "acme")
    declare(jobs, "sweep", key="sweep", cron="0 6 29 2 *")
    assert "sweep has a key" in start_worker(jobs, caplog)
    assert waiting.status().state == "acked"
    client.delete_queue(f"{prefix}default", force=True)
    charge.enqueue("acme")
    assert client.get_queue(f"{prefix}default").options["ordering"] == "key"


def test_a_worker_warns_of_just_the_abandoned_queues_with_jobs(create, client, prefix, caplog):
    for name in "unlabeled", "foreign":
        client.create_queue(prefix + name, priorities=10, dedup_window="1d", partitions=2)
    old = create()
    sent = {
        name: declare(old, name, queue=name).using(delay="1h").enqueue()
        for name in ("labeled", "unlabeled", "foreign", "empty", "kept", "remote")
    }
    sent["empty"].cancel()
    client.create_queue(f"{prefix}other.default", labels={"raftq-jobs": f"{prefix}other."})
    client.send(f"{prefix}other.default", b'{"task":"kept"}')
    new = create()
    declare(new, "unlabeled")
    declare(new, "kept", queue="kept")
    new.remote("remote", queue="remote")
    warned = re.findall(r"`--queue (\S+)`", start_worker(new, caplog, "default"))
    assert sorted(warned) == ["labeled", "unlabeled"]
    assert "no task names" not in start_worker(new, caplog, *warned)


def test_the_advised_commands_remove_every_difference_that_can_go(create, cluster, client, prefix, caplog):
    before = {"protected": True, "message_ttl": "1h", "compression": "lz4", "max_messages": 50}
    declare(create(queue_options=before), keep_result=True).enqueue()
    after = dict.fromkeys(before) | {
        "protected": False, "backoff": "250ms", "visibility_timeout": 100, "delivery_burst": 5,
        "delivery_rate": "600/m", "max_message_bytes": "2 MiB", "labels": {"team": "Ada's shop"},
        "dead_letter_queue": f"{prefix}dead", "on_expiry": "discard",
        "partitions": 4, "fair": True, "ordering": "key",
    }  # fmt: skip
    jobs = create(queue_options=after, results_ttl="30d")
    declare(jobs, keep_result=True, delivery_limit=50)
    declare(jobs, "other", delivery_limit=40)
    for command in re.findall(r"`raftq (.*?)`", start_worker(jobs, caplog)):
        done = CliRunner().invoke(command_line, shlex.split(command), env={"RAFTQ_URL": cluster.url})
        assert done.exit_code == 0, (command, done.output, done.exception)
    [left] = start_worker(jobs, caplog).splitlines()
    assert left.endswith("'key'. Only a new queue can have the wanted partitions, fair, ordering")
    assert client.get_queue(f"{prefix}default").options["labels"]["raftq-jobs"] == prefix


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_unique_job_that_no_longer_fits_its_task_absorbs_no_call(create, is_remote):
    stale = declare(create(), unique="{account}").enqueue("acme")
    jobs = create()
    task = jobs.task(name="task", unique="{account}")(lambda account, language: None)
    if is_remote:  # Only a worker can tell that the job does not fit.
        task = create().remote("task", queue="default", unique="{account}")
        with world.working(jobs):
            until(lambda: "does not take this call" in stale.status().error)
    fresh = task.enqueue(account="acme", language="de")
    assert fresh.id != stale.id
    assert task.enqueue(account="acme", language="de").id == fresh.id


def test_a_unique_job_still_absorbs_calls_after_its_task_gains_an_optional_parameter(create):
    waiting = declare(create(), unique="{account}").enqueue("acme")
    task = create().task(name="task", unique="{account}")(lambda account, language="en": None)
    assert task.enqueue(account="acme").id == waiting.id


def test_a_job_does_not_run_with_swapped_arguments_or_absorb_a_call(create):
    old = create().task(name="pay", unique="{payer}")(lambda payer, payee: None)
    stale = old.enqueue("ada", "bob")
    jobs = create(unknown_task_timeout=0)
    payers = []

    def note(payee, payer):
        payers.append(payer)

    refund = jobs.task(name="refund", delivery_limit=1)(note)
    pay = jobs.task(name="pay", unique="{payer}", delivery_limit=1, on_failure=refund)(note)
    pay.enqueue("bob", "ada")
    jobs.worker(burst=True).run()
    assert payers == ["ada"]
    assert "for 'payer' would reach the parameter 'payee'" in stale.status().error


def test_an_on_failure_with_its_own_order_of_parameters_is_refused(jobs):
    @jobs.task(name="refund")
    def refund(payee, payer): ...

    def pay(payer, payee): ...

    with pytest.raises(InvalidArgument, match="'payer' would reach 'payee'"):
        jobs.task(name="pay", on_failure=refund)(pay)


def test_an_on_failure_whose_key_has_failed_does_not_run_with_swapped_arguments(create):
    old = create(queues={"later": {}})
    regions = {"ada": "north"}

    @old.task(name="refund", queue="later", delivery_limit=1, key=lambda payer, _payee: regions[payer])
    def refund(payer, payee): ...

    @old.task(name="pay", delivery_limit=1, on_failure=refund)
    def pay(payer, payee):
        raise LookupError(payer)

    pay.enqueue("ada", "bob")
    regions.clear()
    old.worker("default", burst=True).run()
    jobs = create(queues={"later": {}}, unknown_task_timeout=0)
    payers = []
    jobs.task(name="refund", queue="later", delivery_limit=1)(lambda payee, payer: payers.append(payer))
    worker = jobs.worker("later", burst=True)
    worker.run()
    assert worker.stats.failed
    assert payers == []


def test_a_worker_gives_a_unique_task_its_dedup_window(jobs, client, prefix, caplog):
    client.create_queue(f"{prefix}default", priorities=10)
    task = declare(jobs, unique="{account}")
    assert not start_worker(jobs, caplog)
    assert task.enqueue("acme").id == task.enqueue("acme").id


@pytest.mark.parametrize("ordering", [{}, {"ordering": "key"}])
def test_a_worker_warns_of_keyless_tasks_on_a_fair_ordered_queue(create, caplog, ordering):
    jobs = create(queue_options={"fair": True, **ordering})
    declare(jobs, "report", key="{account}")
    assert not start_worker(jobs, caplog)
    declare(jobs, "mail")
    assert start_worker(jobs, caplog).endswith("another queue to mail") == bool(ordering)


def test_a_worker_advises_a_queue_of_its_own_for_a_unique_task(jobs, caplog):
    declare(jobs, "total", key="{account}", unique="{account}")
    declare(jobs, "mail")
    assert not start_worker(jobs, caplog)
    declare(jobs, "book", key="{account}")
    assert "a queue of its own" in start_worker(jobs, caplog)
