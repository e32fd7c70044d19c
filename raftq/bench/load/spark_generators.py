"""Runs the generators of a load on Spark executors, for a load beyond one machine.

The generators of each run are the tasks of one job. Each gets an `Assignment` as part of the task's code, which Spark
neither logs nor shows. It joins the driver over a `Link`, and learns the time of the driver's monotonic clock, so that
all generators stamp messages alike. The driver's `Roster` admits each generator once, and notices its loss.
"""

import asyncio
import hmac
import math
import pickle
import re
import secrets
import signal
import socket
import struct
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import count
from tempfile import NamedTemporaryFile
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from raftq.base.addresses import Address
from raftq.base.env import loop
from raftq.base.text.quantities import counted
from raftq.bench.client_tasks import background
from raftq.bench.load.coordinator import run_load
from raftq.bench.load.generator import generate
from raftq.bench.load.generator_protocol import Channel, Share, Target
from raftq.bench.load.load_report import Report
from raftq.bench.load.workload import Workload
from raftq.client.transport.retry import are_local
from raftq.client.transport.url import parse_url
from raftq.errors import ConnectionFailed, InvalidArgument, RaftqError
from raftq.spark.cluster_connection import Connection
from raftq.spark.session import session
from raftq.version import VERSION

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

SILENCE_SECONDS: Final = 30.0
_HEADER: Final = struct.Struct("!Q32s")
"""The length of the pickle, and the signature of that length."""
_SIGNATURE_BYTES: Final = 32

WAIT_SECONDS: Final = 90.0
"""How long executors get to start, and then how long their tasks get."""
_SETTLE_SECONDS: Final = 5.0
"""Executors start together, so after this long without a new one, none is expected."""
_POLL_SECONDS: Final = 0.1
_END_SECONDS: Final = 10.0
_KEY_BYTES: Final = 32
_SETTINGS: Final = {
    # A generator runs once.
    "spark.task.maxFailures": "1",
    "spark.speculation": "false",
    # All generators need their slots at once, and again for the next run.
    "spark.dynamicAllocation.enabled": "false",
}

_DRIFT: Final = 100e-6
"""How far two quartz clocks can move apart in a second. A faster drift is followed too, and counts as error."""

_CONNECT_SECONDS: Final = 20.0
_FIRST_EXCHANGES: Final = 50
_EXCHANGE_SECONDS: Final = 0.2


class Hello(NamedTuple):
    """A generator's first frame."""

    number: int
    host: str


class TimeRequest(NamedTuple):
    """A generator asks for the driver's time."""

    asked: float
    clock_error: float


class TimeResponse(NamedTuple):
    """The driver's time, with the generator's time of asking."""

    asked: float
    driver_time: float


class SignedStream:
    """Sends and receives objects. `role` names this side, so that no frame is valid in both directions."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        key: bytes,
        role: Literal["driver", "generator"],
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._key = key
        other = "generator" if role == "driver" else "driver"
        self._sent_labels = (f"{role} {number}:".encode() for number in count())
        self._received_labels = (f"{other} {number}:".encode() for number in count())

    def _sign(self, label: bytes, content: bytes) -> bytes:
        return hmac.digest(self._key, label + content, "sha256")

    def _check(self, content: bytes, signature: bytes) -> None:
        if not hmac.compare_digest(self._sign(next(self._received_labels), content), signature):
            raise ConnectionFailed("it sent a frame with a wrong signature")

    def write(self, message: object) -> None:
        """Send without waiting. A closed connection shows in `read`."""
        pickled = pickle.dumps(message)
        header = _HEADER.pack(len(pickled), self._sign(next(self._sent_labels), b"%d" % len(pickled)))
        if not self._writer.is_closing():
            self._writer.write(header + self._sign(next(self._sent_labels), pickled) + pickled)

    async def read(self) -> Any:
        """Return the next object. Raises: ConnectionFailed if the other side is gone, silent or without the key."""
        try:
            async with asyncio.timeout(SILENCE_SECONDS):
                length, signature = _HEADER.unpack(await self._reader.readexactly(_HEADER.size))
                self._check(b"%d" % length, signature)
                signature = await self._reader.readexactly(_SIGNATURE_BYTES)
                pickled = await self._reader.readexactly(length)
        except ConnectionFailed:
            raise
        except TimeoutError:
            raise ConnectionFailed(f"it was silent for {SILENCE_SECONDS:g} seconds") from None
        except (EOFError, OSError) as error:
            raise ConnectionFailed("its connection has closed") from error
        self._check(pickled, signature)
        return pickle.loads(pickled)  # noqa: S301 - the signature shows that it is our own.

    def close(self) -> None:
        self._writer.close()


class Link:
    """A `Channel` over a stream that also carries the exchanges about time.

    1. Each frame is signed with a key that Spark sends with the task, and is unpickled only if the signature
       fits. Frames are not encrypted, and hold no credentials.
    2. The generator asks for the driver's time several times a second, so silence means that a side is gone.
    """

    def __init__(self, stream: SignedStream) -> None:
        self._stream = stream
        self._inbox: asyncio.Queue[Any] = asyncio.Queue()

    async def listen(self, on_time: Callable[[Any], None]) -> None:
        """Read until the connection fails, and give the exchanges about time to `on_time` at once."""
        while True:
            message = await self._stream.read()
            if isinstance(message, (TimeRequest, TimeResponse)):
                on_time(message)
            else:
                self._inbox.put_nowait(message)

    def fail(self, error: RaftqError) -> None:
        """Make `receive` raise this, after the messages that have arrived."""
        self._inbox.put_nowait(_Failure(error))

    async def send(self, message: object) -> None:
        self._stream.write(message)

    async def receive(self) -> Any:
        message = await self._inbox.get()
        if isinstance(message, _Failure):
            self._inbox.put_nowait(message)
            raise message.error
        return message


class _Failure(NamedTuple):
    error: RaftqError


@dataclass(frozen=True, repr=False)
class Assignment:
    """The shares of a load, with all that an executor needs to reach the driver and the cluster."""

    shares: Sequence[Share]
    driver: Address
    key: bytes
    """Signs the frames between the driver and the generators."""
    connection: Connection

    @contextmanager
    def share(self, number: int) -> Iterator[Share]:
        """A share whose target needs none of the driver's files and variables."""
        share = self.shares[number]
        options = {**share.target.options, **self.connection.login}
        with ExitStack() as stack:
            if self.connection.tls_ca is not None:
                file = stack.enter_context(NamedTemporaryFile(suffix=".pem", buffering=0))
                file.write(self.connection.tls_ca)
                options["tls_ca"] = file.name
            yield share._replace(target=replace(share.target, options=options))


def connection_of(target: Target) -> Connection:
    """Read the credentials and the CA file on the driver. Raises: InvalidArgument."""
    return Connection.resolve(target.url, tls_ca=target.options.get("tls_ca"), encryption_keys={})


class Roster:
    """The generators of one run.

    A generator's counts are lost with it, so its messages would look lost, and its absence would lighten the
    load. So the loss of one ends the run without figures, and a repeated task cannot take its place.
    """

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._streams: list[SignedStream] = []
        self._admitted: set[int] = set()
        self._links: dict[int, Link] = {}
        self._failure: RaftqError | None = None
        self._decided = asyncio.Event()
        self.clock_error = 0.0
        """The most seconds by which a generator's time may have differed from the driver's."""

    @property
    def joined(self) -> int:
        return len(self._links)

    async def links(self) -> Sequence[Link]:
        """Wait until all generators have joined. Raises: the error that was given to `fail`."""
        await self._decided.wait()
        if self._failure is not None:
            raise self._failure
        return [self._links[number] for number in sorted(self._links)]

    def fail(self, error: RaftqError) -> None:
        """End the run. Only the first error counts, because the others follow from it."""
        if self._failure is None:
            self._failure = error
            self._decided.set()
            for link in self._links.values():
                link.fail(error)

    def close(self) -> None:
        """Hang up, which ends the generators."""
        for stream in self._streams:
            stream.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one connection. A stranger's or a repeated one is closed, and changes nothing."""
        stream = SignedStream(reader, writer, self._assignment.key, "driver")
        self._streams.append(stream)
        with closing(stream), suppress(ConnectionFailed):
            hello: Hello = await stream.read()
            if hello.number in self._admitted:
                return
            self._admitted.add(hello.number)
            own, other = (writer.get_extra_info(end)[0] for end in ("sockname", "peername"))
            try:
                check_reach(self._assignment.connection.url, hello.host, own=own, other=other)
                await self._attend(stream, hello.number)
            except InvalidArgument as error:
                self.fail(error)
            except ConnectionFailed as error:
                self.fail(lost_executor(f"the generator on {hello.host} is gone: {error}"))

    async def _attend(self, stream: SignedStream, number: int) -> None:
        def tell_time(request: TimeRequest) -> None:
            stream.write(TimeResponse(request.asked, time.monotonic()))
            if math.isfinite(request.clock_error):
                self.clock_error = max(self.clock_error, request.clock_error)

        while (request := await stream.read()) is not None:
            tell_time(request)
        link = self._links[number] = Link(stream)
        if self.joined == len(self._assignment.shares):
            self._decided.set()
        await link.listen(tell_time)


def check_reach(url: str, executor: str, *, own: str, other: str) -> None:
    """Refuse a loopback cluster for an executor that connected from `other` to the driver's `own` address.

    Raises: InvalidArgument.
    """
    is_remote = own != other and not are_local([Address(other, 0)])
    loopback = [each for each in parse_url(url).addresses if are_local([each])]
    if is_remote and loopback:
        raise InvalidArgument(
            f"the executor on {executor} cannot reach the cluster at {loopback[0]}, which only this "
            "machine reaches; give --url with addresses that all executors reach"
        )


def lost_executor(reason: str) -> RaftqError:
    return RaftqError(
        f"a Spark executor was lost, so there is no result ({reason}). "
        "This says nothing about the raftq cluster; run the load again"
    )


@contextmanager
def spark_executors(master: str) -> Iterator["Executors"]:
    """Start Spark for the block. Raises: what `session` does."""
    on_interrupt = signal.getsignal(signal.SIGINT)
    with session(app_name="raftq bench load", master=master, short_job=True, settings=_SETTINGS) as spark:
        # With pyspark's handler, Ctrl-C would not let the run delete its queues.
        signal.signal(signal.SIGINT, on_interrupt)
        yield Executors(spark)


class Executors:
    """The executors of a Spark session."""

    def __init__(self, spark: "SparkSession", wait_seconds: float = WAIT_SECONDS) -> None:
        self._context = spark.sparkContext
        self._wait_seconds = wait_seconds
        self._clock_error = 0.0
        """That of the last run's worst generator."""

    def reserve(self, generators: int | None) -> int:
        """Wait for a task slot for each generator, and return their number. None takes all slots.

        Raises: InvalidArgument if there are too few.
        """
        wanted, is_fixed = generators or 1, self._context._jsc.sc().isLocal()  # noqa: SLF001
        slots, changed_at = self._count_slots(), time.monotonic()
        deadline = changed_at + (0 if is_fixed else self._wait_seconds)
        settle_seconds = 0 if generators else _SETTLE_SECONDS
        while time.monotonic() < deadline:
            if slots >= wanted and time.monotonic() >= changed_at + settle_seconds:
                break
            time.sleep(_POLL_SECONDS)
            if (now := self._count_slots()) != slots:
                slots, changed_at = now, time.monotonic()
        if slots < wanted:
            advice = f", or use --generators {slots}" if slots else ", and check the master's URL"
            raise InvalidArgument(
                f"Spark has {counted(slots, 'task slot')} for {counted(wanted, 'generator')}, which "
                f"must all run at once; give the application more cores{advice}"
            )
        return generators or slots

    def _count_slots(self) -> int:
        # `defaultParallelism` is a setting, and is 2 even without executors.
        context = self._context._jsc.sc()  # noqa: SLF001
        profile = context.resourceProfileManager().defaultResourceProfile()
        return int(context.maxNumConcurrentTasks(profile))

    async def run_load(self, workload: Workload, target: Target, **options: Any) -> Report:
        """As `run.run_load`, with the generators on the executors."""
        report = await run_load(workload, target, launcher=self._launch, **options)
        # One generator's clock may be behind the driver's, and another's ahead.
        between_two = 2 * self._clock_error if len(report.strains) > 1 else 0
        return replace(report, clock_error_ms=round(between_two * 1_000, 2))

    @asynccontextmanager
    async def _launch(self, shares: Sequence[Share]) -> AsyncIterator[Sequence[Channel]]:
        """Run a task for each share. Raises: RaftqError if one does not start."""
        settings = self._context.getConf()
        host = settings.get("spark.driver.host", "")
        connection = connection_of(shares[0].target)
        with _listen(settings.get("spark.driver.bindAddress", host)) as listener:
            driver = Address(host, listener.getsockname()[1])
            assignment = Assignment(shares, driver, secrets.token_bytes(_KEY_BYTES), connection)
            roster = Roster(assignment)
            server = await asyncio.start_server(roster.serve, sock=listener.dup())
            group = f"raftq-load-{driver.port}"
            job = asyncio.wrap_future(self._submit(assignment, group))
            job.add_done_callback(lambda ended: roster.fail(ended.result()))
            try:
                yield await self._links(roster, len(shares))
            finally:
                self._clock_error = roster.clock_error
                server.close()
                roster.close()
                if roster.joined == len(shares):
                    await asyncio.wait([job], timeout=_END_SECONDS)
                if not job.done():
                    with suppress(Exception):  # The JVM may be gone.
                        self._context.cancelJobGroup(group)

    async def _links(self, roster: Roster, count: int) -> Sequence[Channel]:
        try:
            async with asyncio.timeout(self._wait_seconds):
                return await roster.links()
        except TimeoutError:
            raise RaftqError(
                f"Spark started only {roster.joined} of {counted(count, 'generator')} within "
                f"{self._wait_seconds:g} seconds; look for lost executors in its logs"
            ) from None

    def _submit(self, assignment: Assignment, group: str) -> Future[RaftqError]:
        """Start the job. The result is what its end means for a run that is still going on."""
        ended: Future[RaftqError] = Future()
        count = len(assignment.shares)

        def run() -> None:
            try:
                self._context.setJobGroup(group, "raftq bench load")
                self._context.parallelize(range(count), count).foreach(task_of(assignment))
            except Exception as error:
                ended.set_result(explain(error))
            else:
                ended.set_result(lost_executor("its task has ended"))

        threading.Thread(target=run, name=group, daemon=True).start()
        return ended


def _listen(host: str) -> socket.socket:
    family, *_, address = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)[0]
    return socket.create_server(address, family=family, backlog=socket.SOMAXCONN)


def task_of(assignment: Assignment) -> Callable[[int], None]:
    """The function that Spark runs. It refers to nothing of raftq, so it can report that raftq is missing."""
    pickled, version = pickle.dumps(assignment), VERSION

    def run(number: int) -> None:
        import sys  # noqa: PLC0415

        def refuse(reason: object) -> RuntimeError:
            return RuntimeError(f"no generator starts on {socket.gethostname()}: {reason}")

        advice = f"install raftq {version} for {sys.executable}, or set spark.pyspark.python"
        try:
            from raftq.version import VERSION as INSTALLED  # noqa: PLC0415

            if version != INSTALLED:
                raise refuse(f"it has raftq {INSTALLED}; {advice}")
            from raftq.bench.load.spark_generators import run_generator  # noqa: PLC0415, PLW0406
            from raftq.errors import ConnectionFailed  # noqa: PLC0415
        except ImportError as error:
            raise refuse(f"it cannot import {error.name}; {advice}") from None
        try:
            run_generator(pickle.loads(pickled), number)  # noqa: S301 - the driver's own.
        except ConnectionFailed as error:
            raise refuse(error) from None

    return run


def explain(error: Exception) -> RaftqError:
    """Turn the failure of the job into an error for the user."""
    text = "the JVM has exited"
    with suppress(Exception):  # The text of Java's exception is in the JVM.
        text = str(error)
    if refusal := re.search(r"RuntimeError: (no generator starts on .*)", text):
        return RaftqError(refusal[1])
    if loss := re.search(r"ExecutorLostFailure \((.*?)\)", text):
        return lost_executor(loss[1])
    lines = [line for line in text.splitlines() if line and not line[0].isspace()]
    return RaftqError(f"Spark failed, so there is no result: {' '.join(lines[:4])}")


class DriverClock:
    """The driver's time, as the own clock plus a measured offset.

    The driver reads its clock at some moment between a question and its answer. So each exchange confines the
    offset between the two clocks to a range, however the delay divides between the two directions. The offset
    in use moves only when the range leaves it: a slow exchange changes nothing, and a drift is followed.
    No wall clock is read.
    """

    def __init__(self, own_clock: Callable[[], float]) -> None:
        self.own_clock = own_clock
        self._offset = 0.0
        self._lowest, self._highest = -math.inf, math.inf
        self._last_exchange: float | None = None
        self.error = math.inf
        """The most seconds by which `now` may have been wrong since `settle`."""

    def now(self) -> float:
        return self.own_clock() + self._offset

    def add_exchange(self, *, asked: float, driver_time: float, answered: float) -> None:
        """Use an answer of the driver. `asked` and `answered` are on the own clock."""
        drift = 0.0 if self._last_exchange is None else (answered - self._last_exchange) * _DRIFT
        self._last_exchange = answered
        lowest, highest = driver_time - answered, driver_time - asked
        self._lowest = max(lowest, self._lowest - drift)
        self._highest = min(highest, self._highest + drift)
        if self._lowest > self._highest:  # A clock has jumped, so earlier exchanges prove nothing.
            self._lowest, self._highest = lowest, highest
        self.error = max(self.error, self._offset - self._lowest, self._highest - self._offset)
        self._offset = min(max(self._offset, self._lowest), self._highest)

    def settle(self) -> None:
        """Begin in the middle of the range, after the first exchanges."""
        self._offset = (self._lowest + self._highest) / 2
        self.error = (self._highest - self._lowest) / 2


def run_generator(assignment: Assignment, number: int) -> None:
    """Run a share until the driver hangs up. Raises: ConnectionFailed if it cannot be reached."""
    # Frequent garbage collections would show up as latency.
    loop.run(_run(assignment, number), server=True)


async def _run(assignment: Assignment, number: int) -> None:
    with closing(await _connect(assignment)) as stream, suppress(ConnectionFailed):
        stream.write(Hello(number, socket.gethostname()))
        clock = DriverClock(time.monotonic)
        for _ in range(_FIRST_EXCHANGES):
            _ask_time(stream, clock)
            _use_time(await stream.read(), clock)
        clock.settle()
        stream.write(None)  # The clock is set.
        link = Link(stream)
        work = _generate(assignment, number, link, clock)
        async with background(_keep_asking_time(stream, clock), work):
            await link.listen(lambda response: _use_time(response, clock))


async def _connect(assignment: Assignment) -> SignedStream:
    try:
        async with asyncio.timeout(_CONNECT_SECONDS):
            reader, writer = await asyncio.open_connection(*assignment.driver)
    except OSError as error:
        raise ConnectionFailed(
            f"it cannot reach the driver at {assignment.driver} ({error.strerror or 'no answer'}); "
            "let executors connect to any port of spark.driver.host"
        ) from None
    return SignedStream(reader, writer, assignment.key, "generator")


async def _generate(assignment: Assignment, number: int, link: Link, clock: DriverClock) -> None:
    """An error goes to the driver, where its text is redacted, and not to Spark."""
    try:
        with assignment.share(number) as share:
            await generate(share, link, clock.now)
    except Exception as error:
        await link.send(RaftqError(f"the generator on {socket.gethostname()} failed: {error!r}"))


def _ask_time(stream: SignedStream, clock: DriverClock) -> None:
    stream.write(TimeRequest(asked=clock.own_clock(), clock_error=clock.error))


def _use_time(response: TimeResponse, clock: DriverClock) -> None:
    clock.add_exchange(asked=response.asked, driver_time=response.driver_time, answered=clock.own_clock())


async def _keep_asking_time(stream: SignedStream, clock: DriverClock) -> None:
    while True:
        _ask_time(stream, clock)
        await asyncio.sleep(_EXCHANGE_SECONDS)
