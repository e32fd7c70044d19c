"""The drivers count what a broker confirms, and a broker on a JVM is measured warm."""

import asyncio
from types import SimpleNamespace

import confluent_kafka
import pytest
from fake_broker import FakeBroker

from raftq.bench import comparison
from raftq.bench.brokers.driver import NotMeasured, WorkloadParameters
from raftq.bench.brokers.kafka import KafkaConsumer, KafkaPublisher
from raftq.bench.brokers.load_generation import PublishLoad, drain, reported_rate
from raftq.bench.brokers.nats import NatsConsumer, NatsPublisher
from raftq.bench.metering import CaseResult
from raftq.bench.result_rows import Measurement


def message(data, reply=""):
    return SimpleNamespace(data=data, reply=reply, headers=None)


@pytest.mark.parametrize("in_flight", [1, 50])
def test_what_kafka_acknowledged_is_read_back(in_flight):
    """Against the mock broker that librdkafka starts on loopback."""
    mock = confluent_kafka.Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (broker,) = mock.list_topics("jobs", 30).brokers.values()
    servers = f"{broker.host}:{broker.port}"

    async def main():
        publisher = KafkaPublisher(servers, "jobs", 10, in_flight=in_flight)
        await publisher.open()
        publishers = PublishLoad([publisher], WorkloadParameters(10, 1, in_flight))
        await publishers.run(0.05)
        await publishers.stop()
        await publisher.close()
        consumer = KafkaConsumer(servers, "jobs", 0)
        await consumer.open()
        read = await drain([consumer], publishers.acknowledged)
        await consumer.close()
        assert read.messages == publishers.acknowledged >= in_flight
        assert read.bytes == 10 * read.messages

    asyncio.run(main())


def test_a_nats_batch_is_refilled_and_ends_with_the_load():
    async def main():
        link = NatsPublisher("jobs", 1, batched=True)
        publishers = PublishLoad([link], WorkloadParameters(1, 1, in_flight=4))
        await link._on_message(message(b'{"type":"ack","seq":0,"msgs":2}'))
        await link._on_message(message(b'{"type":"ack","seq":2,"msgs":2}'))
        stopping = asyncio.create_task(publishers.stop())
        await asyncio.sleep(0)
        await link._on_message(message(b'{"type":"ack","seq":4,"msgs":2}'))
        await link._on_message(message(b'{"stream":"jobs","seq":90,"count":6}'))
        await stopping
        assert publishers.acknowledged == 6
        steps = [reply.partition(".2.fail.")[2] for _, _, reply in link._outgoing]
        assert steps == ["1.0.$FI", *(f"{n}.1.$FI" for n in range(2, 7)), "7.3.$FI"]

    asyncio.run(main())


@pytest.mark.parametrize("reply", [b'{"error":{"code":503},"stream":"a"}', b'{"type":"gap"}', b""])
def test_a_nats_refusal_is_no_acknowledgement(reply):
    async def main():
        link, counts = NatsPublisher("jobs", 1, batched=False), []
        link.acknowledged = counts.append
        await link._on_message(message(reply))
        assert counts == []
        assert "refused" in str(link.ended.exception())

    asyncio.run(main())


@pytest.mark.parametrize(("cumulative", "acked"), [(True, ["b"]), (False, ["a", "b"])])
def test_nats_acks(cumulative, acked):
    async def main():
        link = NatsConsumer("jobs", cumulative=cumulative)
        for reply in "abc":
            await link._on_message(message(b"x", reply))
        link.settle(2)
        assert [subject for subject, _, _ in link._outgoing] == acked

    asyncio.run(main())


@pytest.mark.parametrize(("seconds", "counted"), [(60, 0.1), (0, 0.9)])
def test_a_measurement_is_repeated_while_the_jit_is_busy(monkeypatch, seconds, counted):
    monkeypatch.setattr(comparison, "_REPEAT_SECONDS", seconds)
    shares = iter([0.9, 0.4, 0.1, 0.0])

    async def measure():
        share = next(shares)
        return CaseResult(Measurement(1, 1, 1.0 + share, 0.0), fields={"jit_share": share})

    assert asyncio.run(comparison.steady(FakeBroker(), measure)).fields == {"jit_share": counted}


def test_a_load_generator_counts_after_its_warm_up():
    command = ["printf", r"%s/s\n", "1", "2", "3", "1,000", "3,000", "2,000"]
    assert asyncio.run(reported_rate(command, r"^([\d,]+)/s")) == 2_000


@pytest.mark.parametrize("script", ["echo nothing", "echo 5/s; exit 1"])
def test_a_failed_load_generator_gives_no_figure(script):
    with pytest.raises(NotMeasured, match="reported no rate"):
        asyncio.run(reported_rate(["sh", "-c", script], r"(\d+)/s"))
