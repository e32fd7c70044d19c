"""Records the JSON keys of control replies, commands and HTTP pages, and the names of metrics.

`observe` runs a fixed scenario on a cluster of three nodes. Each name in its result starts with
"output" and maps to paths such as `.nodes[].name`.
"""

import json
import shlex
import shutil
import struct
from collections import defaultdict
from contextlib import ExitStack, closing

from compat_processes import wait_for
from compat_site import PASSWORD, command, fetch, gateway, sqs, take
from prometheus_client.parser import text_string_to_metric_families

from raftq.base.batch.format import key_hash
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.security import scram
from raftq.base.wire import lease_handles
from raftq.client.thread_bridge import Bridge
from raftq.embedded import Cluster, Node
from raftq.federation.member_client import ClusterClient
from raftq.jobs import Jobs, current

OPAQUE = frozenset({"facts"})
"""Keys whose content depends on the timing of the run."""

_TOKEN, _KEY = "rqt_" + "0" * 16, "RQ" + "A" * 18
_KEY_READ = struct.Struct("<4QB")

READING_COMMANDS = """
    queue list | queue describe jobs | queue why jobs | queue cursors jobs
    queue at jobs --index {index}
    queue history jobs --offset 0 | dead list jobs | dead peek jobs | top --once
    tail jobs --start earliest --no-follow | cluster what-if n1 | cluster rebalance --dry-run
    cluster configure --groups 3 --dry-run | cluster transfer 1 n1 --dry-run
"""
CHANGING_COMMANDS = """
    queue create other --partitions 2 | queue update other --label team=a | send other a b
    send other later --delay 1h | receive other | queue subscribe other second
    queue unsubscribe other second + --force | queue cancel other 0/9 | queue purge other
    queue cursors jobs --drop mark | dead redrive jobs --dry-run | dead purge other
    mirror other --to {url} --target-queue copy --once
    mirror other --to {url} --target-queue copy --remove
    queue delete copy --force
    federation add east {url} | federation add west {west} | federation create spread --cluster east
    federation move spread --to west | federation status | federation drain west
    federation delete spread | federation remove west
"""
USER_COMMANDS = """
    user create ada --no-password | user grant ada send receive + --queues jobs | user revoke ada receive
    user list | user whoami | user token create ada --expires-in 1h | user token list
    user access-key create ada | user access-key list | quota set --user ada --connections 5
    quota list | user passwd ada --password-file {password} | user delete ada
"""
COPY_COMMANDS = """
    queue pause fair | queue why fair | queue describe fair | queue resume fair | queue keys fair
    queue move fair --partition 0 --to-group {group} | queue moves fair
    backup create {backup} | backup list {backup} | backup verify {backup}
    backup prune {backup} --keep 1 | backup restore {backup} --queue fair --as restored
    mirror fair --to {url} --target-queue held --once | mirror fair --list
    mirror fair --to {west} --standby --once
"""
SHARD_COMMANDS = """
    federation add shard {shard} | federation create sharded --cluster shard
    federation shard add shard | federation status
"""
LOG_COMMANDS = """
    queue describe events | tail events --key k --no-follow | queue trim events --before 1
    archive {archive} | queue history events --offset 1 --data {archive}
"""
REMOVAL_COMMANDS = """
    queue status values 0/0 | queue delete-key values deleted | queue describe values
    send exports a | queue cancel exports 0/0 --ready
    cluster log-leases | cluster end-log-lease 0-1
"""
TOPIC_COMMANDS = """
    queue create topic | queue subscribe topic billing --filter type=paid | send topic a
    queue describe topic --subscription billing
"""
JOB_COMMANDS = """
    job list tasks | job show {dead} | job show {finished} | dead peek tasks | job retry {dead}
    job cancel --queue tasks --task invert
"""
FILTER_COMMANDS = """
    queue update-subscription topic billing --filter type=refunded
    queue subscribe topic audit | queue unsubscribe topic audit --dry-run
    dead return forwarding --dry-run | dead return forwarding
"""
FLOW_COMMANDS = """
    job show {flow} | job show {retrying} | job schedules | job list steps --state succeeded
    job run {retrying} | job abort {retrying}
"""
STANDBY_COMMANDS = "queue describe fair --url {west} | queue promote fair --url {west}"


def paths(value, prefix=""):
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{prefix}.{key}"
            if key not in OPAQUE:
                yield from paths(item, f"{prefix}.{key}")
    elif isinstance(value, list):
        for item in value:
            yield from paths(item, f"{prefix}[]")


class Recorder(ExitStack):
    def __init__(self):
        super().__init__()
        self.found = defaultdict(set)
        self._thread = Bridge()
        self.callback(self._thread.stop)

    def note(self, name, value):
        for path in paths(value):
            # Whether a plan has steps depends on who leads, so all plans count together.
            owner = f"any {name.split()[0]} plan" if path.startswith(".steps[]") else name
            self.found[f"output of {owner}"].add(path)
        return value

    def operations(self, url):
        """A function that sends one control request and records the reply."""
        client = ClusterClient(url, timeout=60)
        self._thread.run(client.connect())
        self.callback(lambda: self._thread.run(client.close()))

        def call(operation, **fields):
            reply = self._thread.run(client._call({"do": operation, **fields}))
            return self.note(f"operation {operation}", reply)

        return call

    def commands(self, cluster_url, lines, **values):
        for written in filter(str.strip, lines.replace("\n", "|").split("|")):
            # What follows a plus is left out of the name, under which the last release's output is stored.
            line, _, added = written.partition(" + ")
            arguments = [word.format(**values) for word in shlex.split(f"{line} {added}")]
            for printed in command(cluster_url, *arguments):
                self.note(f"raftq {line.strip()}", printed)

    def pages(self, name, endpoint):
        for path in ("/health/live", "/health/ready"):
            self.note(f"{name} {path}", json.loads(fetch(endpoint, path)))
        for family in text_string_to_metric_families(fetch(endpoint, "/metrics")):
            facts = self.found[f"output of {name} /metrics {family.name}"]
            facts.add(f"is {family.type}")
            facts.update(f"label {label}" for sample in family.samples for label in sample.labels)


def _fill(client):
    """Leaves a dead letter, a message in flight, a ready one, a delayed one and a cursor."""
    client.create_queue("jobs", delivery_limit=1, retain="log")
    client.send_many("jobs", [b"dead", b"held", b"ready", b"leased"], keys=b"k", headers={"n": 1})
    client.send("jobs", b"later", delay=3_600)
    client.nack(take(client, "jobs", 1), reason="broken")
    take(client, "jobs", 1, visibility_timeout=3_600)
    reader = client.reader("jobs", cursor="mark")
    next(reader)
    reader.commit()


def _queue_operations(call):
    """Returns the last index in the log of `jobs`."""
    [queue] = call("metadata", queue="jobs")["queues"]
    group, named = queue["partitions"][0]["group"], {"name": "jobs"}
    default = {**named, "subscription": "default"}
    for operation in ("list_queues", "queue_stats", "cluster_progress"):
        call(operation)
    for operation in ("describe_queue", "cursors"):
        call(operation, **named)
    call("why", **default)
    call("dead_letters", limit=1, **default)
    call("redrive", dry_run=True, **default)
    call("cancel", offsets=[[0, 99]], **named)
    call("offsets_at", time=1, **named)
    call("unsettled", partition=0, start=0, **named)
    leased = {"group": group, "queue": queue["id"], "subscription": "default"}
    handle, _ = lease_handles.ROW.unpack(call("lease", max_messages=1, request_id="r", **leased)["leases"])
    call("settle_leases", leases=lease_handles.ROW.pack(handle, lease_handles.ACK), **leased)
    call("purge_leases", **leased)
    session = call("open_session", group=group)
    call("attach", group=group, session=session["session"], attachment=9, last_seen=0)
    call("open_producer", queue=queue["id"], partition=0, producer=7, epoch=0, opener=7)
    for operation in ("digest", "log_files"):
        call(operation, group=group)
    call("log_entries", group=group, first=1)
    call("log_read", file="node", position=0, length=1)
    call("log_find", group=group, queue=queue["id"], partition=0, offset=0)
    call("create_queue", name="spare", config={})
    call("update_queue", name="spare", config={"delivery_limit": 3})
    call("update_labels", name="spare", changes={"team": "a"}, expected={})
    call("purge_queue", name="spare")
    call("purge_dead", name="spare", subscription="default")
    return call("log_extent", group=group, level=FEATURE_LEVEL)["last"]


def _cluster_operations(call):
    call("what_if", names="n1")
    call("rebalance", dry_run=True)
    call("configure_cluster", groups=3, dry_run=True)
    call("transfer_leader", group=1, name="n1", dry_run=True)
    call("put_federation_cluster", name="a", id="1" * 32, url="raftq://a.invalid:1", draining=False)
    call("put_federation_queue", name="absent", revision=0)
    call("federation", after=0)
    call("remove_federation_cluster", name="a")


def _user_operations(call):
    verifier = scram.make_verifier("secret", bytes(scram.SALT_BYTES), scram.TOKEN_ITERATIONS)
    call("create_user", user="bob")
    call("create_token", id=_TOKEN, user="bob", verifier=verifier)
    key = call("create_access_key", id=_KEY, user="bob")
    call("signing_key", id=key["id"], date="20300101", region="us-east-1", service="sqs")
    call("set_quota", user="bob", connections=5)
    for operation in ("whoami", "list_users", "list_tokens", "list_access_keys", "list_quotas"):
        call(operation)


def _single_node(recorder, node):
    """The metrics and status of a node that leads every group."""
    with node.client(timeout=60) as client, gateway(node.url) as endpoint:
        _fill(client)
        client.ack(take(client, "jobs", 1))
        url = sqs(endpoint, "GetQueueUrl", QueueName="jobs")["QueueUrl"]
        sqs(endpoint, "SendMessage", QueueUrl=url, MessageBody="text")
        recorder.pages("gateway", endpoint)
        recorder.pages("node", f"http://{node.admin_address}")


def _busy_status(recorder, cluster, client):
    """Asks every node until the keys that only leaders and busy queues have were seen."""
    calls = {node.url: recorder.operations(node.url) for node in cluster.nodes.values()}
    wanted = {".busiest[].queue", ".groups[].replicas[].node", ".nodes[].load.leads"}

    def is_complete():
        client.send("jobs", b"load")
        for url, call in calls.items():
            call("status")
            recorder.commands(url, "cluster status")
        names = ("output of operation status", "output of raftq cluster status")
        return all(wanted <= recorder.found[name] for name in names)

    wait_for("a complete status", is_complete)


def _copies(recorder, node, west, backup):
    """A fair and limited queue is moved, backed up and copied. `node` leads every group."""
    with node.client(timeout=60) as client:
        client.create_queue("fair", fair=True, max_in_flight=1)
        client.send_many("fair", [b"held", b"ready"], keys=b"k")
        client.lease("fair", wait=30, visibility_timeout=3_600)
        group = 3 - client.describe_queue("fair").partitions[0].group
        values = {"url": node.url, "west": west.url, "group": group, "backup": backup}
        recorder.commands(node.url, COPY_COMMANDS, **values)
        call = recorder.operations(node.url)
        call("partition_moves")
        call("log_moves", queue=call("metadata", queue="fair")["queues"][0]["id"])
        call("largest_keys", name="fair", subscription="default", limit=1)
        call("message_states", name="fair", subscription="default", partition=0, start=0)
        call("undelivered", name="fair", partition=0, start=0)
        recorder.operations(west.url)("standby_queues", after=0, fresh=True)
        for each in node, west:
            recorder.pages("node", f"http://{each.admin_address}")
        recorder.commands(west.url, STANDBY_COMMANDS, **values)


def _shards(recorder, home, shard):
    """The registry gets a shard and loses it again, and a dedup id is looked up."""
    recorder.commands(home.url, SHARD_COMMANDS, shard=shard.url)
    call = recorder.operations(shard.url)
    call("shard_state")
    call("federation", after=0)
    call("find_original", name="sharded", partition=0, dedup_hash=bytes(16))
    recorder.pages("node", f"http://{shard.admin_address}")
    recorder.commands(home.url, "federation shard remove shard")


def _logs(recorder, node, archive):
    """An indexed log is read by key, trimmed and archived."""
    with node.client(timeout=60) as client:
        client.create_queue("events", retain="log", index_keys=True)
        client.append("events", [b"first", b"second"], keys=b"k")
        with client.reader("events", cursor="mark") as reader:
            next(reader)
            reader.commit()
    call = recorder.operations(node.url)
    page = {"partition": 0, "start": 0, "stop": 2, "limit": 1, "reverse": False}
    call("read_key", name="events", key_hash=key_hash(b"k"), **page)
    call("queue_names", prefix="", after="", limit=1)
    call("log_lease", lease=1, holder="compat", ttl_us=0)
    recorder.commands(node.url, LOG_COMMANDS, archive=archive)


def _removals(recorder, node):
    """A key is deleted, a ready message is cancelled, and log leases are listed and ended."""
    with node.client(timeout=60) as client:
        client.create_queue("exports")
        values = client.create_queue("values", index_keys=True, keep_last=1, forget_keys=True)
        client.send_many("values", [b"first", b"second"], keys=[b"deleted", b"k"])
    call = recorder.operations(node.url)
    for number in (1, 2):
        call("log_lease", lease=number, holder="compat", ttl_us=600_000_000)
    recorder.commands(node.url, REMOVAL_COMMANDS)
    call("list_log_leases")
    call("end_log_leases", id="0-2")
    partition = {"name": "values", "partition": 0}
    call("message_status", subscription="default", offsets=[[0, 1]], **partition)
    call("delete_key", key=b"k", key_hash=key_hash(b"k"), before=2, **partition)
    call("removed_offsets", start=0, stop=2, **partition)
    call("skipped_offsets", **partition)
    call("holds_batch", base_offset=0, sent_to=values.id, checksum=0, **partition)
    call("wait_for_room", queue=values.id, partition=0, sender=1, size=1, timeout=0)


def _jobs(recorder, node):
    """A subscription gets a filter, and a dead job is shown, retried and cancelled."""
    recorder.commands(node.url, TOPIC_COMMANDS)
    with closing(Jobs(node.url, timeout=60)) as jobs:

        @jobs.task(name="invert", queue="tasks", keep_result=True, delivery_limit=1)
        def invert(number):
            return 1 / number

        ids = {"dead": invert.enqueue(0).id, "finished": invert.enqueue(1).id}
        jobs.worker(burst=True).run()
    call = recorder.operations(node.url)
    [queue] = call("metadata", queue="tasks")["queues"]
    partition = {"name": "tasks", "subscription": "default", "partition": 0}
    call("message_details", start=0, single=True, **partition)
    call("await_messages", id=queue["id"], offsets=bytes(8), wait_us=0, **partition)
    recorder.commands(node.url, JOB_COMMANDS, **ids)


def _filters(recorder, node):
    """A filter is changed, a dead letter is returned, and the cluster is checked."""
    with node.client(timeout=60) as client:
        client.create_queue("forwarded")
        client.create_queue("forwarding", dead_letter_queue="forwarded")
        client.send("forwarding", b"dead")
        client.nack(take(client, "forwarding", 1), reject=True)
        wait_for("the dead letter", lambda: client.describe_queue("forwarded").ready)
        client.send("exports", b"later", delay=3_600)
    recorder.commands(node.url, FILTER_COMMANDS)
    call = recorder.operations(node.url)
    billing = {"name": "topic", "subscription": "billing"}
    call("update_subscription", filter='{"type": ["paid"]}', **billing)
    call("subscription_filter", partition=0, **billing)
    call("read_keys", name="events", partition=0, reads=_KEY_READ.pack(key_hash(b"k"), 0, 2, 1, 0))
    [queue] = call("metadata", queue="exports")["queues"]
    partition = {"subscription": "default", "partition": 0}
    call("wake", name="exports", id=queue["id"], offsets=[[0, 1]], **partition)
    call("pass_letters", group=queue["partitions"][0]["group"], queue=queue["id"], **partition)
    call("cluster_facts")
    command(node.url, "queue", "create", "early", "--acks", "leader")  # So that there is a note.
    [report] = command(node.url, "cluster", "check", statuses=(1,))
    recorder.note("raftq cluster check", report)


def _flows(recorder, node):
    """A dead flow, a schedule and a job's progress are shown, and that job is run early and aborted."""
    with closing(Jobs(node.url, timeout=60)) as jobs:

        @jobs.task(name="divide", queue="steps", reject_on=ZeroDivisionError)
        def divide(number):
            return 1 / number

        @jobs.task(name="copy", queue="steps", backoff="1h")
        def copy():
            current().report(1, of=2, cursor=1)
            raise ConnectionError("the database is down")

        def is_dead():
            jobs.worker(burst=True).run()
            return flow.job.status().state == "dead"

        jobs.task(name="report", queue="steps", cron="0 6 29 2 *")(lambda: None)
        with jobs.flow() as flow:
            flow.add(divide, 1)
            flow.then(divide, 0)
        retrying = copy.enqueue()
        wait_for("the flow", is_dead)
    recorder.commands(node.url, FLOW_COMMANDS, flow=flow.job.id, retrying=retrying.id)


def _add_a_node(recorder, node, data):
    recorder.commands(node.url, "cluster configure --replication-factor 1 --no-auto-rebalance")
    recorder.enter_context(Node("n2", data=data, join=node.url)).ready()
    recorder.commands(node.url, "cluster drain n2 --dry-run | cluster remove n2 --dry-run")
    call = recorder.operations(node.url)
    for operation in ("drain_node", "remove_node"):
        call(operation, name="n2", dry_run=True)


def _secure(recorder, node, password):
    password.write_text(PASSWORD)
    recorder.commands(node.url, "user create admin --password-file {password}", password=password)
    url = node.url.replace("://", f"://admin:{PASSWORD}@")
    recorder.commands(url, USER_COMMANDS, password=password)
    _user_operations(recorder.operations(url))
    recorder.commands(url, f"user token revoke {_TOKEN} | user access-key delete {_KEY}")


def _lose_a_node(recorder, cluster):
    cluster.stop_node("n3")
    offline = "log inspect {data} | log verify {data} --allow-partial"
    offline += "| cluster recover --data {data} --all --dry-run | cluster recover --data {data} --all --yes"
    recorder.commands(cluster.url, offline, data=cluster.data / "n3")
    shutil.rmtree(cluster.data / "n3")
    cluster.start_node("n3")
    url = cluster.nodes["n1"].url

    def is_replaced():
        [printed] = command(url, "cluster", "replace", "n3", statuses=(0, 1))
        return "error" not in printed and recorder.note("raftq cluster replace n3", printed)

    wait_for("the replacement", is_replaced)


def observe(root):
    with (
        Cluster(3, data=root / "cluster", groups=2) as cluster,
        Node(data=root / "west", admin_listen="127.0.0.1:0") as west,
        cluster.client(timeout=60) as client,
        Recorder() as recorder,
    ):
        west.ready()
        _single_node(recorder, west)
        _fill(client)
        call = recorder.operations(cluster.url)
        _busy_status(recorder, cluster, client)
        index = _queue_operations(call)
        _cluster_operations(call)
        recorder.commands(cluster.url, READING_COMMANDS, index=index)
        recorder.commands(cluster.url, CHANGING_COMMANDS, url=cluster.url, west=west.url)
        [error] = command(cluster.url, "queue", "describe", "absent", statuses=(1,))
        recorder.note("a failed command", error)
        with Node(data=root / "east", groups=2, admin_listen="127.0.0.1:0") as east:
            east.ready()
            _copies(recorder, east, west, root / "backup")
        with Node(data=root / "home") as home, Node(data=root / "shard", admin_listen="127.0.0.1:0") as shard:
            _shards(recorder, home, shard)
        recorder.commands(cluster.url, "cluster wait-to-stop n3")
        with Node(data=root / "logs") as logs:
            logs.ready()
            _logs(recorder, logs, root / "archive")
            _removals(recorder, logs)
            _jobs(recorder, logs)
            _filters(recorder, logs)
            _flows(recorder, logs)
        recorder.commands(cluster.url, "cluster raise-level {level}", level=FEATURE_LEVEL)
        _add_a_node(recorder, west, root / "joined")
        _secure(recorder, west, root / "password")
        tls = "tls init {tls} --hosts 127.0.0.1 | tls renew {tls}"
        recorder.commands(west.url, tls, tls=root / "tls")
        _lose_a_node(recorder, cluster)
    return dict(recorder.found)
