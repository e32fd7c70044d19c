"""Serves a worker's health checks and Prometheus metrics over HTTP (`admin_listen`).

The server has its own thread, so that it responds while the handlers or the client's thread are blocked.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import accumulate

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from raftq.base.addresses import Address
from raftq.base.env.descriptors import open_file_limit
from raftq.base.env.network import RealNetwork
from raftq.base.env.service_output import dropped_lines
from raftq.base.limits import SECOND
from raftq.base.observability.admin_port import METRICS_TYPE, AdminPort, HttpResponse, health_pages
from raftq.base.observability.dropped_lines import DroppedLinesCollector
from raftq.base.observability.histogram import BOUNDS_US
from raftq.base.security.pending_connections import small_port_limit
from raftq.client.internal.threads import Bridge
from raftq.errors import InvalidArgument
from raftq.worker.health import EndedJobs, WorkerHealth
from raftq.worker.logs import log


@contextmanager
def serving(address: Address, health: WorkerHealth) -> Iterator[str]:
    """Listen during the block, and yield the bound address. Raises: InvalidArgument."""
    registry = CollectorRegistry()
    registry.register(WorkerCollector(health))
    registry.register(DroppedLinesCollector(dropped_lines))  # Of the worker's output.
    ProcessCollector(registry=registry)
    pages = health_pages(health.not_ready, health.not_live)
    pages["/metrics"] = lambda: HttpResponse(200, METRICS_TYPE, generate_latest(registry))
    port = AdminPort(pages, small_port_limit(open_file_limit()))
    with ExitStack() as stack:
        bridge = Bridge()
        stack.callback(bridge.stop)
        try:
            listener = bridge.run(RealNetwork().listen(address.host, address.port, port))
        except (OSError, UnicodeError) as error:
            raise InvalidArgument(f"the admin port cannot listen on {address}: {error}") from None
        stack.callback(bridge.call, port.close)
        stack.callback(bridge.call, listener.close)
        bound = str(address._replace(port=listener.address[1]))
        log.info("health checks and metrics at http://%s", bound)
        yield bound


class WorkerCollector(Collector):
    """Turns the counters in `health` into Prometheus metrics at each scrape."""

    def __init__(self, health: WorkerHealth) -> None:
        self._health = health

    def collect(self) -> Iterator[Metric]:
        health = self._health
        for name, text, value in (
            ("ready", "1 while the worker is ready.", not health.not_ready()),
            ("connected", "1 while the cluster responds.", health.is_connected),
            ("slots", "Handlers that can run at once.", health.slots),
        ):
            yield GaugeMetricFamily(f"raftq_worker_{name}", text, value)
        running = GaugeMetricFamily("raftq_worker_jobs_running", "Handlers that are running.", labels=["queue"])
        stuck = GaugeMetricFamily(
            "raftq_worker_jobs_stuck", "Overdue handlers that cannot be stopped.", labels=["queue"]
        )
        storing = GaugeMetricFamily(
            "raftq_worker_jobs_storing", "Finished jobs whose results are not stored yet.", labels=["queue"]
        )
        by_queue: dict[tuple[str, ...], EndedJobs] = {}
        by_task: dict[tuple[str, ...], EndedJobs] = {}
        for queue, jobs in health.queues.items():
            running.add_metric([queue], jobs.running)
            stuck.add_metric([queue], jobs.stuck)
            storing.add_metric([queue], jobs.storing)
            by_queue[queue,] = jobs
            for task, of_task in list(jobs.by_task.items()):  # The client's thread adds to it.
                by_task[queue, task] = of_task
        yield from (running, stuck, storing)
        yield from _ended_metrics("job", "handler calls", ["queue"], by_queue)
        yield from _ended_metrics("task", "attempts at tasks", ["queue", "task"], by_task)


def _ended_metrics(
    noun: str, what: str, labels: list[str], by_labels: dict[tuple[str, ...], EndedJobs]
) -> tuple[Metric, Metric]:
    ended = CounterMetricFamily(
        f"raftq_worker_{noun}s", f"{what.capitalize()} that have ended.", labels=[*labels, "outcome"]
    )
    durations = HistogramMetricFamily(f"raftq_worker_{noun}_seconds", f"Duration of {what}.", labels=labels)
    bounds = [*(str(bound / SECOND) for bound in BOUNDS_US), "+Inf"]
    for values, jobs in by_labels.items():
        for outcome, count in jobs.ended.items():
            ended.add_metric([*values, outcome], count)
        buckets = list(zip(bounds, accumulate(jobs.durations.counts), strict=True))
        durations.add_metric(values, buckets, jobs.durations.sum_us / SECOND)
    return ended, durations
