"""The SQS gateway in front of a federation."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from gateway_support import Site, attributes_of, create, delete, failures, receive, send, until

import raftq
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.federation.internal.gateway_client import GatewayFederatedClient
from raftq.federation.sending import FederatedSender
from raftq.gateway.sqs import move_tasks, polling
from raftq.gateway.sqs.call import fetch
from raftq.gateway.sqs.publishing import OutgoingMessage, SqsPublisher


def test_sqs_clients_use_all_parts_of_a_federated_queue(tmp_path):
    with closing(Site(tmp_path / "b")) as b, closing(Site(tmp_path / "a")) as a, raftq.FederatedClient(a.url) as client:
        client.add_cluster("a", a.url)
        client.add_cluster("b", b.url)
        client.create_queue("split", clusters=["a", "b"])
        sqs, other = (a.sqs(a.gateway(federation=True)) for _ in range(2))
        url = sqs.get_queue_url(QueueName="split")["QueueUrl"]
        ids = {each["MessageId"] for each in send(sqs, url, *"0123456789")["Successful"]}
        assert attributes_of(sqs, url)["ApproximateNumberOfMessages"] == "10"
        assert [each.next_offset for each in client.describe_queue("split").partitions] == [5, 5]
        messages = receive(sqs, url)
        assert sorted(each["MessageId"] for each in messages) == sorted(ids)
        assert failures(delete(other, url, messages)) == {}
        assert client.describe_queue("split").depth == 0
        sqs.purge_queue(QueueUrl=url)
        sqs.delete_queue(QueueUrl=url)

        urls = [create(sqs, name) for name in ("x.fifo", "y.fifo")]
        assert sqs.list_queues()["QueueUrls"] == urls
        assert len({each.clusters for each in client.list_queues()}) == 2
        send(sqs, urls[0], "1", "2", MessageGroupId="g", MessageDeduplicationId="same")
        assert [each["Body"] for each in receive(sqs, urls[0])] == ["1"]


def test_a_federated_subscription_with_requeues_and_a_partly_failed_batch(tmp_path, monkeypatch):
    with (
        closing(Site(tmp_path / "b")) as b,
        closing(Site(tmp_path / "a")) as a,
        raftq.FederatedClient(a.url) as client,
        ThreadPoolExecutor() as pool,
    ):
        client.add_cluster("a", a.url)
        client.add_cluster("b", b.url)
        client.create_queue("split", clusters=["a", "b"], delivery_limit=1)
        sqs = a.sqs(a.gateway(federation=True))
        billing = create(sqs, "split~billing")
        hand_out, first_takes = polling._distribute, iter([True])

        def hand_out_to_nobody_at_first(leases, members):
            return leases if next(first_takes, False) else hand_out(leases, members)

        monkeypatch.setattr(polling, "_distribute", hand_out_to_nobody_at_first)
        polls = [pool.submit(receive, sqs, billing, 1, WaitTimeSeconds=20) for _ in range(4)]
        send(sqs, "split", *"abcd")
        messages = [message for poll in polls for message in poll.result()]
        assert sorted(each["Body"] for each in messages) == list("abcd")
        assert {each["Attributes"]["ApproximateReceiveCount"] for each in messages} == {"1"}
        assert failures(delete(sqs, billing, messages)) == {}

        encode = OutgoingBatch.encode

        def refuse_one(batch, *arguments):
            if b"bad" in batch.bodies:
                raise raftq.InvalidArgument("refused")
            return encode(batch, *arguments)

        monkeypatch.setattr(OutgoingBatch, "encode", refuse_one)
        reply = send(sqs, "split", "bad", "good")  # Each goes to another part.
        assert failures(reply) == {"0": "InvalidParameterValue"}
        [good] = receive(sqs, billing)
        assert good["MessageId"] == reply["Successful"][0]["MessageId"]


def test_a_move_task_returns_the_letters_of_all_parts_to_their_subscription(tmp_path):
    with closing(Site(tmp_path / "b")) as b, closing(Site(tmp_path / "a")) as a, raftq.FederatedClient(a.url) as client:
        client.add_cluster("a", a.url)
        client.add_cluster("b", b.url)
        client.create_queue("dead", clusters=["a", "b"])
        client.create_queue("split", clusters=["a", "b"], dead_letter_queue="dead")
        sqs = a.sqs(a.gateway(federation=True))
        mail = create(sqs, "split~mail")
        send(sqs, "split", *"abcd")
        client.ack(client.receive("split", max_messages=4))
        client.nack(client.receive("split", subscription="mail", max_messages=4), reject=True)
        until(lambda: client.describe_queue("dead").depth == 4)
        sqs.start_message_move_task(SourceArn=attributes_of(sqs, "dead")["QueueArn"])
        until(lambda: client.describe_queue("dead").depth == 0)
        assert not client.receive("split")
        assert sorted(each["Body"] for each in receive(sqs, mail)) == list("abcd")


def test_a_stalled_cluster_holds_up_no_send_to_another(tmp_path, monkeypatch):
    send_share, recovered = FederatedSender._send, asyncio.Event()

    async def stall_in_b(sender, call, layout, share):
        if share.cluster == "b":
            await recovered.wait()
        await send_share(sender, call, layout, share)

    async def scenario(a, b):
        async with GatewayFederatedClient(a.url) as client:
            await client.add_cluster("a", a.url)
            await client.add_cluster("b", b.url)
            await client.create_queue("split", clusters=["a", "b"])
            queue, publisher = await fetch(client, "split"), SqsPublisher()
            message = OutgoingMessage(b"x", key=None, headers={}, delay=None, dedup_id=None)
            sends = [asyncio.create_task(publisher.publish(client, queue, [message])) for _ in range(2)]
            done, _ = await asyncio.wait(sends, timeout=20, return_when=asyncio.FIRST_COMPLETED)
            recovered.set()
            await asyncio.gather(*sends)
            return [receipt.cluster for send in done for receipt in send.result()]

    monkeypatch.setattr(FederatedSender, "_send", stall_in_b)
    with closing(Site(tmp_path / "b")) as b, closing(Site(tmp_path / "a")) as a:
        assert asyncio.run(scenario(a, b)) == ["a"]


def test_a_gateway_starts_from_a_shard_while_the_home_cluster_is_down(tmp_path):
    with closing(Site(tmp_path / "b")) as b, closing(Site(tmp_path / "a")) as a:
        with closing(Site(tmp_path / "home")) as home, raftq.FederatedClient(home.url) as client:
            for name, site in (("a", a), ("b", b)):
                client.add_cluster(name, site.url)
                client.add_shard(name)
        sqs = a.sqs(a.gateway(federation=True))
        urls = [create(sqs, f"q{number}") for number in range(6)]
        assert sqs.list_queues()["QueueUrls"] == urls
        for url in urls:
            send(sqs, url, url)
            assert [each["Body"] for each in receive(sqs, url)] == [url]


def test_a_federated_move_task_leaves_the_later_messages_of_a_shorter_part(tmp_path, monkeypatch):
    with (
        closing(Site(tmp_path / "b")) as b,
        closing(Site(tmp_path / "a")) as a,
        raftq.FederatedClient(a.url) as client,
        raftq.Client(a.url) as on_a,
        raftq.Client(b.url) as on_b,
    ):
        client.add_cluster("a", a.url)
        client.add_cluster("b", b.url)
        client.create_queue("dead", clusters=["a", "b"])
        client.create_queue("q", clusters=["a", "b"], dead_letter_queue="dead")
        on_a.send_many("dead", [b"old"] * 30)
        on_b.send_many("dead", [b"old"] * 2)
        run_task = move_tasks._run

        async def run_after_an_arrival(*arguments):
            await asyncio.to_thread(on_b.send_many, "dead", [b"late"] * 20)
            await run_task(*arguments)

        monkeypatch.setattr(move_tasks, "_run", run_after_an_arrival)
        monkeypatch.setattr(move_tasks, "_BATCH", 4)
        sqs = a.sqs(a.gateway(federation=True))
        arn = "arn:aws:sqs:us-east-1:000000000000:"
        sqs.start_message_move_task(SourceArn=arn + "dead", DestinationArn=arn + "q")
        until(lambda: sqs.list_message_move_tasks(SourceArn=arn + "dead")["Results"][0]["Status"] == "COMPLETED")
        moved = [each.body for part in (on_a, on_b) for each in part.receive("q", max_messages=100)]
        assert moved == [b"old"] * 32


def test_a_recreated_federated_queue_has_new_message_ids_in_every_gateway(tmp_path):
    with closing(Site(tmp_path / "a")) as a, raftq.FederatedClient(a.url) as client:
        client.add_cluster("a", a.url)
        sqs, other = (a.sqs(a.gateway(federation=True)) for _ in range(2))
        url = create(sqs, "q")
        old = other.send_message(QueueUrl=url, MessageBody="old")["MessageId"]
        sqs.delete_queue(QueueUrl=url)
        create(sqs, "q")
        new = other.send_message(QueueUrl=url, MessageBody="new")["MessageId"]
        assert new != old
        assert [each["MessageId"] for each in receive(sqs, url)] == [new]


def test_a_dead_letter_of_a_federated_queue_keeps_its_message_id(tmp_path):
    with closing(Site(tmp_path / "a")) as a, raftq.FederatedClient(a.url) as client:
        client.add_cluster("a", a.url)
        sqs = a.sqs(a.gateway(federation=True))
        dead = create(sqs, "dead")
        policy = '{"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:dead", "maxReceiveCount": 1}'
        url = sqs.create_queue(QueueName="q", Attributes={"RedrivePolicy": policy})["QueueUrl"]
        sent = sqs.send_message(QueueUrl=url, MessageBody="x")["MessageId"]
        for _ in range(2):
            receive(sqs, url, VisibilityTimeout=0)
        assert [each["MessageId"] for each in receive(sqs, dead, WaitTimeSeconds=20)] == [sent]
