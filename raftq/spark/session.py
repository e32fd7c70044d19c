"""Starts a Spark session in this process, and cleans up after it.

pyspark starts a JVM through shell scripts that read environment variables, and talks to it over a
socket. `session` sets those variables, starts the JVM with a scratch directory for everything it writes,
and restores the environment as soon as it runs. At the end it stops Spark and the JVM, waits for the exit,
and removes the scratch directory. If this process dies, the JVM exits when its standard input closes.

Rules:

1. A process has one session at a time, and none if other code has started Spark. Memory and Java
   options apply only when the JVM starts, so they would be ignored silently.
2. With a local master, Spark's environment variables are ignored: another Spark version, a cluster's
   configuration or another Python would cause obscure errors. With any other master they are the user's,
   and only missing ones are set.
3. Nothing is written outside the scratch directory and the cache of `java.py`. Only errors are printed,
   on stderr.
"""

import os
import shlex
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftq.spark.java import SparkUnavailableError, find_java

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


class SparkQueryError(RuntimeError):
    """A query failed, and the session's block did not catch the error. The message is Spark's."""


_LOOPBACK: Final = "127.0.0.1"

_EXIT_TIMEOUT_SECONDS: Final = 30.0
"""A JVM normally exits within two seconds. After this long it is killed."""

_SHORT_JOB_SETTINGS: Final = {
    # Code generation and adaptive planning cost more than a small query itself.
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.adaptive.enabled": "false",
}

_FOREIGN_VARIABLES: Final = (
    "MASTER",
    "PYSPARK_GATEWAY_PORT",
    "PYSPARK_GATEWAY_SECRET",
    "PYSPARK_SUBMIT_ARGS",
    "SPARK_API_MODE",
    "SPARK_CONNECT_MODE",
    "SPARK_CONNECT_MODE_ENABLED",
    "SPARK_ENV_LOADED",
    "SPARK_HOME",
    "SPARK_LOCAL_DIRS",
    "SPARK_LOCAL_REMOTE",
    "SPARK_REMOTE",
    "SPARK_SUBMIT_OPTS",
    "SPARK_TESTING",
)
"""These would make pyspark start another Spark, connect to a remote one, or write elsewhere."""


@contextmanager
def session(
    *,
    app_name: str,
    master: str = "local[*]",
    memory: str = "2g",
    shuffle_partitions: int | None = None,
    short_job: bool = False,
    quiet: bool = True,
    settings: Mapping[str, str] | None = None,
) -> Iterator["SparkSession"]:
    """Start a Spark session, and stop it and its JVM when the block ends.

    Args:
        app_name: The Spark application's name.
        master: The Spark master.
        memory: The driver's heap size, such as "2g". With a local master, tasks share it.
        shuffle_partitions: By default, the number of cores of a local master.
        short_job: Start faster and compute more slowly, for small data and tests.
        quiet: Log only errors.
        settings: Spark settings, which override all others. Java options are appended.

    Raises:
        SparkUnavailableError: pyspark or Java is missing.
        SparkQueryError: A Spark exception left the block.
    """
    pyspark_session_class = _pyspark_session_class()
    java = find_java()
    interrupt_handler = signal.getsignal(signal.SIGINT)
    with tempfile.TemporaryDirectory(prefix="raftq-spark-", ignore_cleanup_errors=True) as created:
        scratch = Path(created).resolve()
        _prepare(scratch)
        configuration = _configuration(
            master=master,
            memory=memory,
            scratch=scratch,
            shuffle_partitions=shuffle_partitions,
            short_job=short_job,
        )
        _merge(configuration, settings or {})
        variables = _variables(java_home=java.path, master=master, quiet=quiet, scratch=scratch)
        try:
            with _environment(variables):
                builder = pyspark_session_class.builder.appName(app_name)
                spark = builder.config(map=configuration).getOrCreate()
            with _silence(quiet=quiet), _printable_errors():
                yield spark
        finally:
            _stop()
            _undo_changes_of_pyspark(interrupt_handler, scratch)


def _pyspark_session_class() -> Any:
    """Import pyspark's SparkSession, and check that this process has no JVM yet."""
    try:
        # Optional dependencies, and slow to import.
        import pandas  # noqa: F401, ICN001, PLC0415
        import pyarrow  # noqa: F401, ICN001, PLC0415
        from pyspark import SparkContext  # noqa: PLC0415
        from pyspark.sql import SparkSession  # noqa: PLC0415
    except ImportError as error:
        raise missing_package(error) from error
    if SparkContext._gateway is not None:  # noqa: SLF001 - there is no other way to know.
        raise RuntimeError("Spark already runs in this process; use that session, or stop it first")
    return SparkSession


def missing_package(error: ImportError) -> SparkUnavailableError:
    """The error for a missing package of the extra `spark`."""
    return SparkUnavailableError(
        f"Spark needs the package {error.name}: `pip install '.[spark]'` in a checkout"
    )


def _prepare(scratch: Path) -> None:
    for name in ("configuration", "local", "temporary", "warehouse"):
        (scratch / name).mkdir()
    # Spark needs a directory, and the package may be in a zip file.
    logging = files("raftq.spark").joinpath("log4j2.properties").read_bytes()
    (scratch / "configuration" / "log4j2.properties").write_bytes(logging)


def is_local(master: str) -> bool:
    return master == "local" or master.startswith("local[")


def _cores(master: str) -> int:
    """How many tasks a local master runs at a time: local, local[N], local[*], local[N,retries]."""
    wanted = master.removeprefix("local").strip("[]").partition(",")[0].strip()
    if wanted == "*":
        return (
            len(os.sched_getaffinity(0))
            if hasattr(os, "sched_getaffinity")
            else os.cpu_count() or 1
        )
    return int(wanted) if wanted else 1


def _configuration(
    *,
    master: str,
    memory: str,
    scratch: Path,
    shuffle_partitions: int | None,
    short_job: bool,
) -> dict[str, str]:
    # Without performance data, a crash leaves no hsperfdata file in /tmp.
    java_options = [f"-Djava.io.tmpdir={shlex.quote(str(scratch / 'temporary'))}"]
    java_options.append("-XX:-UsePerfData")
    if short_job:
        # The optimizing compiler and a parallel collector do not pay off in a job of seconds.
        java_options += ["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    configuration = {
        **(_SHORT_JOB_SETTINGS if short_job else {}),
        "spark.master": master,
        "spark.driver.memory": memory,
        "spark.driver.extraJavaOptions": " ".join(java_options),
        "spark.sql.session.timeZone": "UTC",
        "spark.sql.python.filterPushdown.enabled": "true",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
    }
    if is_local(master):
        shuffle_partitions = shuffle_partitions or _cores(master)
        configuration |= {
            "spark.driver.host": _LOOPBACK,
            "spark.driver.bindAddress": _LOOPBACK,
            "spark.local.dir": str(scratch / "local"),
            "spark.sql.warehouse.dir": (scratch / "warehouse").as_uri(),
        }
    else:
        # On a cluster, only adaptive execution keeps a small job from running 200 tasks a shuffle.
        configuration.pop("spark.sql.adaptive.enabled", None)
    if shuffle_partitions is not None:
        configuration["spark.sql.shuffle.partitions"] = str(shuffle_partitions)
    return configuration


def _merge(configuration: dict[str, str], settings: Mapping[str, str]) -> None:
    for name, value in settings.items():
        if name == "spark.driver.extraJavaOptions":
            configuration[name] += f" {value}"
        else:
            configuration[name] = value


def _variables(
    *, java_home: Path, master: str, quiet: bool, scratch: Path
) -> dict[str, str | None]:
    """How the JVM's environment differs from this process's. None removes a variable."""
    variables: dict[str, str | None] = {
        "JAVA_HOME": str(java_home),
        "PYSPARK_PYTHON": sys.executable,
        "PYSPARK_DRIVER_PYTHON": sys.executable,
        "PYTHONPATH": python_path(),
    }
    if quiet:
        variables["SPARK_CONF_DIR"] = str(scratch / "configuration")
    if is_local(master):
        return variables | dict.fromkeys(_FOREIGN_VARIABLES) | {"SPARK_LOCAL_IP": _LOOPBACK}
    given = {name: value for name in variables if (value := os.environ.get(name))}
    # JAVA_HOME and PYTHONPATH configure the driver in this process, not the user's cluster.
    return variables | given | {name: variables[name] for name in ("JAVA_HOME", "PYTHONPATH")}


def python_path() -> str | None:
    """The PYTHONPATH with which Spark's Python workers import the same raftq as this process.

    In a checkout, raftq may be only on this process's `sys.path`.
    """
    given = os.environ.get("PYTHONPATH")
    home = str(Path(str(files("raftq.spark"))).parent.parent)
    # Ahead of the standard library, site-packages could shadow parts of it.
    if home in {sysconfig.get_path("purelib"), sysconfig.get_path("platlib")}:
        return given
    return os.pathsep.join(filter(None, [home, given]))


@contextmanager
def _environment(variables: Mapping[str, str | None]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in variables}
    _set_environment(variables)
    try:
        yield
    finally:
        _set_environment(before)


def _set_environment(variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


@contextmanager
def _silence(*, quiet: bool) -> Iterator[None]:
    """Stop pyspark from also logging, as a line of JSON, each exception that it raises."""
    from pyspark.logger import PySparkLogger  # noqa: PLC0415

    logger = PySparkLogger.getLogger("SQLQueryContextLogger")
    before = logger.disabled
    logger.disabled = before or quiet
    try:
        yield
    finally:
        logger.disabled = before


@contextmanager
def _printable_errors() -> Iterator[None]:
    """Copy the text of a Spark exception, because it cannot be printed after the JVM has exited."""
    from py4j.protocol import Py4JJavaError  # noqa: PLC0415
    from pyspark.errors.exceptions.captured import CapturedException  # noqa: PLC0415

    try:
        yield
    except (CapturedException, Py4JJavaError) as error:
        kind = type(error).__name__
        try:
            text = f"{kind}: {error}"
        except Exception:
            text = f"{kind}, and the JVM exited before its message could be read"
        # Keep the traceback, but drop the cause, which cannot be printed either.
        raise SparkQueryError(text).with_traceback(error.__traceback__) from None


def _stop() -> None:
    """Stop Spark and its JVM, also after a failed start or a crash of the JVM."""
    # pyspark stops Spark but leaves its JVM running until this process ends, for a next session.
    # It has no public way to end the JVM and forget it, so its class attributes are used.
    from pyspark import SparkContext  # noqa: PLC0415
    from pyspark.sql import SparkSession, SQLContext  # noqa: PLC0415

    context = SparkContext._active_spark_context  # noqa: SLF001
    gateway = SparkContext._gateway  # noqa: SLF001
    try:
        if context is not None:
            context.stop()
        if gateway is not None:
            gateway.shutdown()
    except Exception:  # noqa: S110
        pass  # The JVM is gone or does not respond. Either way it is stopped below.
    if gateway is not None:
        _end(gateway.proc)
    SparkContext._active_spark_context = None  # noqa: SLF001
    SparkContext._gateway = None  # noqa: SLF001
    SparkContext._jvm = None  # noqa: SLF001
    SparkSession._instantiatedSession = None  # noqa: SLF001
    SparkSession._activeSession = None  # noqa: SLF001
    SQLContext._instantiatedContext = None  # noqa: SLF001


def _end(jvm: "subprocess.Popen[bytes]") -> None:
    """Close the JVM's standard input, which makes it exit. Kill it if it does not."""
    assert jvm.stdin is not None, "pyspark starts its JVM with a pipe"
    try:
        jvm.stdin.close()
        jvm.wait(timeout=_EXIT_TIMEOUT_SECONDS)
    except (OSError, subprocess.TimeoutExpired):
        jvm.kill()
        jvm.wait()


def _undo_changes_of_pyspark(interrupt_handler: Any, scratch: Path) -> None:
    # pyspark's SIGINT handler would call the JVM that has exited. The previous handler is None, and
    # cannot be restored, if it was not installed from Python.
    in_main_thread = threading.current_thread() is threading.main_thread()
    if in_main_thread and interrupt_handler is not None:
        signal.signal(signal.SIGINT, interrupt_handler)
    sys.path[:] = [entry for entry in sys.path if not entry.startswith(str(scratch))]
