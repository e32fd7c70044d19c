"""What the fake cluster has besides the plain data path: CONTROL operations, and transactions."""

from functools import partial

from raftq.base import batch
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_commit
from raftq.broker.queue.commands.offset_commands import encode_cancel, encode_set_cursor
from raftq.broker.queue.config import QueueConfig
from raftq.errors import CrossGroupTransaction, InvalidArgument

SECOND = 1_000_000
PORT = 7400


class Controls:
    """Mixed into a connection of the fake cluster."""

    def _commit(self, body, stream, answer):
        wanted = requests.decode_commit(body)
        by = (wanted.session, wanted.attachment, wanted.number, wanted.wanted)
        items = [
            (acks.queue, partition, acks.subscription, delivery, start, stop)
            for acks in wanted.acks
            for partition, delivery, start, stop in acks.items
        ]
        rest = []
        for data in wanted.batches:
            header = batch.verify(data)
            if self.cluster.group_of[header.queue, header.partition] != wanted.group:
                raise CrossGroupTransaction("as a real node would say")
            rest.append((batch.encode_stamp(header.queue, header.partition, 0, header.count), data))
        command = encode_commit(by, items, [stamp for stamp, _ in rest])
        reply = self.apply(self.group(wanted.group), command, rest=rest)
        batches = tuple(map(requests.PlacedBatch._make, reply.published))
        committed = requests.Committed(1, reply.index, bytes(16), batches)
        answer(FrameKind.COMMITTED, *requests.encode_committed(committed))

    def do_subscription_policy(self, _wanted):
        return {"policy": [0, ""]}

    def do_metadata(self, wanted):
        queues = []
        if wanted.get("queue"):
            queues = [self.cluster.queue(wanted["queue"]).as_map()]
        return {
            "version": 1,
            "queues": queues,
            "groups": [
                {"group": group.number, "leader": group.leader, "term": 1, "voters": []}
                for group in self.cluster.groups.values()
            ],
            "nodes": [
                {"name": name, "host": host, "port": port, "incarnation": self.cluster.nodes[name].incarnation}
                for name in self.cluster.nodes
                for host, port in [self.cluster.addresses.get(name, (name, PORT))]
            ],
        }

    def do_replace_node(self, wanted):
        node = self.cluster.nodes[wanted["name"]]
        if node.incarnation:
            raise InvalidArgument("only one that is gone can be replaced")
        node.incarnation = 2
        return {"groups": [1]}

    def do_open_session(self, wanted):
        reply = self.apply(self.group(wanted["group"]), commands.encode_open_session())
        self.sessions[wanted["group"], reply.session] = 0
        return {"session": reply.session, "attachment": 0}

    def do_attach(self, wanted):
        header = commands.encode_attach(wanted["session"], wanted["attachment"], wanted["last_seen"])
        reply = self.apply(self.group(wanted["group"]), header)
        self.sessions[wanted["group"], reply.session] = reply.attachment
        held = [
            {
                "delivery": each.delivery,
                "queue": each.queue,
                "partition": each.partition,
                "subscription": each.subscription,
                "deadline": each.deadline,
                "ranges": [list(each_range) for each_range in each.ranges],
            }
            for each in reply.held
        ]
        return {"attachment": reply.attachment, "held": held}

    def do_open_producer(self, wanted):
        number = self.cluster.group_of[wanted["queue"], wanted["partition"]]
        header = commands.encode_open_producer(
            wanted["queue"], wanted["partition"], wanted["producer"], epoch=wanted["epoch"], opener=wanted["opener"]
        )
        reply = self.apply(self.group(number), header)
        return {
            "opened": reply.opened,
            "epoch": reply.epoch,
            "last_sequence": reply.last_sequence,
            "last_offset": reply.last_offset,
        }

    def do_create_queue(self, wanted):
        config = QueueConfig.from_user(wanted["config"])
        return {"queue": self.cluster.create_queue(wanted["name"], config).as_map()}

    def do_update_queue(self, wanted):
        return {"queue": self.cluster.queue(wanted["name"]).as_map()}

    def do_delete_queue(self, wanted):
        if self.cluster.queue(wanted["name"]).id == wanted["id"]:
            self.cluster.delete_queue(wanted["name"])
        return {}

    def do_list_queues(self, wanted):
        return {"queues": [queue.as_map() for queue in self.cluster.queues.values()]}

    def do_describe_queue(self, wanted):
        queue = self.cluster.queue(wanted["name"])
        rows = []
        for number, group in enumerate(queue.groups):
            group = self.cluster.groups[group]
            stats = group.machine.describe(queue.id, number)
            rows.append(
                {
                    "partition": number,
                    "group": group.number,
                    "leader": group.leader,
                    "first_offset": stats.first_offset,
                    "next_offset": stats.next_offset,
                    "released": stats.released,
                    "not_forwarded": {},
                    "subscriptions": {
                        each.name: {
                            name: getattr(each, name)
                            for name in ("ready", "in_flight", "delayed", "settled", "dead", "discarded")
                        }
                        for each in stats.subscriptions
                    },
                }
            )
        outlook = {
            "now": 30 * SECOND,
            "expires_after_us": 0,
            "waiting": 2,
            "oldest_ready_at": 20 * SECOND,
            "next_due": None,
            "blocked": [],
            "next_expiry": 40 * SECOND,
        }
        return queue.as_map() | {"partitions": rows, "open_partitions": len(rows), "outlooks": {"default": outlook}}

    def do_why(self, wanted):
        self.cluster.queue(wanted["name"])
        return {"reasons": [{"code": "empty", "text": "done", "facts": {"dead": 0}}]}

    def do_purge_queue(self, wanted):
        return {"purged": 3}

    def do_purge_dead(self, wanted):
        return {"purged": 2}

    def do_redrive(self, wanted):
        return {"redriven": 2, "by_reason": {"delivery_limit": 2}}

    def do_offsets_at(self, wanted):
        queue = self.cluster.queue(wanted["name"])
        rows = []
        for partition, group in enumerate(queue.groups):
            log = self.cluster.groups[group].log[queue.id, partition]
            held = [each for each in log if each.base_offset not in self.cluster.holes]
            found = [each for each in held if each.log_time >= wanted["time"]]
            end = self.cluster.groups[group].machine.next_offset(queue.id, partition)
            offset = found[0].base_offset if found else end
            rows.append([partition, offset, not offset or found != held])
        return {"offsets": rows}

    def do_wait_for_room(self, _wanted):
        return {"granted": True, "full": None, "needed": 0}

    def do_skipped_offsets(self, _wanted):
        return {"ranges": []}

    def do_cursors(self, wanted):
        queue, found = self.cluster.queue(wanted["name"]), {}
        for partition, group in enumerate(queue.groups):
            places = self.cluster.groups[group].machine.cursors(queue.id, partition)
            for cursor, offset in places.items():
                found.setdefault(cursor, []).append([partition, offset])
        return {"cursors": found}

    def each_partition(self, wanted, make):
        """Applies a command to each partition, or to the one that is named."""
        queue = self.cluster.queue(wanted["name"])
        only = wanted.get("partition")
        return [
            self.apply(self.group(group), make(SESSIONLESS, queue=queue.id, partition=partition))
            for partition, group in enumerate(queue.groups)
            if only in (None, partition)
        ]

    def do_commit_cursor(self, wanted):
        cursor, offset = wanted["cursor"], wanted.get("offset")
        self.each_partition(wanted, partial(encode_set_cursor, cursor=cursor, offset=offset))
        return {}

    do_drop_cursor = do_commit_cursor

    def do_cancel(self, wanted):
        cancelled = 0
        for partition, offset in wanted["offsets"]:
            place = {"name": wanted["name"], "partition": partition}
            [reply] = self.each_partition(place, partial(encode_cancel, offsets=[offset]))
            cancelled += reply.count
        return {"cancelled": cancelled}

    def do_subscribe(self, wanted):
        make = partial(
            commands.encode_subscribe,
            subscription=wanted["subscription"],
            start=wanted["start"],
            expires_us=wanted.get("expires_after", 0),
        )
        self.each_partition(wanted, make)
        return {}

    def do_unsubscribe(self, wanted):
        make = partial(commands.encode_unsubscribe, subscription=wanted["subscription"])
        self.each_partition(wanted, make)
        return {}

    def do_dead_letters(self, wanted):
        data = batch.encode([b"x"], queue=1, partition=0, headers=[{"a": 1}], times=5 * SECOND)
        letter = {
            "partition": 0, "offset": 4, "reason": "delivery_limit", "error": "boom",
            "delivery_count": 5, "died_at": 7 * SECOND, "history": [[1, 2, 3, 4, "nacked", "no"]], "batch": data,
            "position": 0,
        }  # fmt: skip
        return {"letters": [letter], "more": []}

    def do_status(self, wanted):
        return {"cluster": "c", "node": self.node.name, "feature_level": self.cluster.level}

    def do_join_node(self, wanted):
        return {"cluster": bytes(16)}
