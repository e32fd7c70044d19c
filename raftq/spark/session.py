"""Starts a Spark session in this process, and cleans up after it.

pyspark starts a JVM through shell scripts that read environment variables, and talks to it over a
socket. `session` sets those variables, starts the JVM with a scratch directory for everything it writes,
and restores the environment as soon as it runs. At the end it stops Spark and the JVM, waits for the exit,
and removes the scratch directory. If this process dies, the JVM exits when its standard input closes.

Rules:

1. A process has one session at a time, and none while other code runs Spark. Memory and Java options
   apply only when the JVM starts, so a JVM that a stopped session has left behind is ended first.
2. raftq's own local Spark is isolated: another Spark version, a cluster's configuration or another
   Python would cause obscure errors. It writes nothing outside the scratch directory and the cache of
   `java.py`, and prints only errors, on stderr.
3. With any other master, or under spark-submit, the caller's arguments come first, then the configuration and
   environment of the site (the user's Spark installation), and raftq's defaults last.
4. The JVM of spark-submit is used as it is, and left running.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftq.errors import InvalidArgument
from raftq.spark.java import SparkUnavailableError, find_java

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


class SparkQueryError(RuntimeError):
    """A query failed, and the session's block did not catch the error. The message is Spark's."""


_LOOPBACK: Final = "127.0.0.1"
_MEMORY: Final = "2g"
_JAVA_OPTIONS: Final = "spark.driver.extraJavaOptions"

_EXIT_TIMEOUT_SECONDS: Final = 30.0
"""A JVM normally exits within two seconds. After this long it is killed."""

_SHORT_JOB_SETTINGS: Final = {
    # Code generation and adaptive planning cost more than a small query itself.
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.adaptive.enabled": "false",
}

_DEFAULTS: Final = {
    "spark.sql.session.timeZone": "UTC",
    # raftq's readers push no filters, but a program's own data source may rely on this released default.
    "spark.sql.python.filterPushdown.enabled": "true",
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
}

_GATEWAY_VARIABLES: Final = ("PYSPARK_GATEWAY_PORT", "PYSPARK_GATEWAY_SECRET")
"""With these, spark-submit tells its Python how to reach the JVM."""

_FOREIGN_VARIABLES: Final = (
    "MASTER",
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
    memory: str | None = None,
    shuffle_partitions: int | None = None,
    short_job: bool = False,
    quiet: bool = True,
    settings: Mapping[str, str] | None = None,
) -> Iterator["SparkSession"]:
    """Start a Spark session, and stop it and its JVM when the block ends.

    With a cluster's master or under spark-submit, the site's configuration applies.

    Args:
        app_name: The Spark application's name.
        master: The Spark master. Under spark-submit, its master replaces a local one.
        memory: The driver's heap size; by default the site's, or "2g". With a local master, tasks share it.
        shuffle_partitions: By default, the number of cores of a local master.
        short_job: Start faster and compute more slowly, for small data and tests.
        quiet: Log only errors, unless the site configures logging.
        settings: Spark settings, which override all others. Java options are appended.

    Raises:
        SparkUnavailableError: pyspark or Java is missing, or of an unsuitable version.
        InvalidArgument: The master is a Spark Connect server.
        SparkQueryError: A Spark exception left the block.
    """
    _check_pyspark()
    if master.startswith("sc://"):
        raise InvalidArgument(
            "a Spark Connect server is not a master: give one like spark://HOST:7077, or run under spark-submit"
        )
    _end_idle_jvm()
    interrupt_handler = signal.getsignal(signal.SIGINT)
    with tempfile.TemporaryDirectory(prefix="raftq-spark-", ignore_cleanup_errors=True) as created:
        scratch = Path(created).resolve()
        _prepare(scratch)
        given = {"spark.app.name": app_name, "spark.master": master}
        if shuffle_partitions:
            given["spark.sql.shuffle.partitions"] = str(shuffle_partitions)
        try:
            if _is_submitted():
                if names_local(master):
                    del given["spark.master"]
                spark = _join_site({**given, **(settings or {})}, short_job=short_job)
            else:
                if memory:
                    given["spark.driver.memory"] = memory
                given |= settings or {}
                start = _start_local if names_local(given["spark.master"]) else _start_at_site
                spark = start(given, scratch, short_job=short_job, quiet=quiet)
            with _silence(quiet=quiet), _printable_errors():
                yield spark
        finally:
            _stop()
            _undo_changes_of_pyspark(interrupt_handler, scratch)


def submitted_master() -> str | None:
    """The master of spark-submit, if its JVM waits for this process to start Spark in it.

    A subprocess of a job or a notebook inherits the variables too, but finds that JVM in use or gone.
    """
    if not all(map(os.environ.get, _GATEWAY_VARIABLES)):
        return None
    from py4j.protocol import Py4JAuthenticationError  # noqa: PLC0415
    from pyspark.java_gateway import launch_gateway  # noqa: PLC0415

    try:
        with closing(launch_gateway()) as gateway:  # type: ignore[no-untyped-call]
            companion = getattr(gateway.jvm, "org.apache.spark.SparkContext$")
            if getattr(companion, "MODULE$").getActive().isDefined():
                return None
            return str(gateway.jvm.System.getProperty("spark.master", "local[*]"))
    except OSError, Py4JAuthenticationError:
        return None


def _is_submitted() -> bool:
    return submitted_master() is not None


def _start_local(given: dict[str, str], scratch: Path, *, short_job: bool, quiet: bool) -> "SparkSession":
    master = given["spark.master"]
    configuration = _configuration(
        master=master, memory=_MEMORY, scratch=scratch, shuffle_partitions=None, short_job=short_job
    )
    _merge(configuration, given)
    with _environment(_variables(java_home=_java(), master=master, quiet=quiet, scratch=scratch)):
        return _create(configuration)


def _start_at_site(given: dict[str, str], scratch: Path, *, short_job: bool, quiet: bool) -> "SparkSession":
    from pyspark import SparkConf, SparkContext  # noqa: PLC0415

    master, home = given["spark.master"], _site_home()
    options = _java_options(scratch, short_job=short_job)
    directory = Path(os.environ.get("SPARK_CONF_DIR") or home / "conf")
    if quiet and all(path.suffix == ".template" for path in directory.glob("log4j2.*")):
        logging = scratch / "configuration" / "log4j2.properties"
        options.append(f"-Dlog4j.configurationFile={logging.as_uri()}")
    # As a setting, Java options would replace the site's.
    given = {"spark.ui.showConsoleProgress": "false", **given}
    options += [os.environ.get("SPARK_SUBMIT_OPTS", ""), given.pop(_JAVA_OPTIONS, "")]
    variables = _variables(java_home=_java(), master=master, quiet=quiet, scratch=scratch)
    with _environment(variables | {"SPARK_SUBMIT_OPTS": " ".join(options).strip()}):
        SparkContext._ensure_initialized(conf=SparkConf().setAll(list(given.items())))  # noqa: SLF001
        return _join_site(given, short_job=short_job)


def _site_home() -> Path:
    """The Spark installation that pyspark will start. Raises: SparkUnavailableError."""
    import pyspark  # noqa: PLC0415

    home = Path(os.environ.get("SPARK_HOME") or Path(pyspark.__file__).parent)
    for jar in home.glob("jars/spark-core_*.jar"):
        found = re.search(r"-(\d+\.\d+\.)\d+", jar.name)
        if found and not pyspark.__version__.startswith(found[1]):
            raise SparkUnavailableError(
                f"SPARK_HOME has Spark {found[1]}x, but this Python has pyspark "
                f"{pyspark.__version__}: `pip install 'pyspark=={found[1]}*'`, or use spark-submit"
            )
    return home


def _join_site(given: dict[str, str], *, short_job: bool) -> "SparkSession":
    """Start Spark in a running JVM, which has read the site's configuration."""
    from pyspark import SparkConf, SparkContext  # noqa: PLC0415

    SparkContext._ensure_initialized()  # noqa: SLF001 - nothing public only connects.
    jvm: Any = SparkContext._jvm  # noqa: SLF001
    site = SparkConf()
    defaults = _DEFAULTS | (_SHORT_JOB_SETTINGS if short_job else {})
    # On a cluster, only adaptive execution keeps a small job from running 200 tasks a shuffle.
    defaults.pop("spark.sql.adaptive.enabled", None)
    missing = {name: value for name, value in defaults.items() if not site.contains(name)}
    # pyspark reads neither the setting nor spark-env.sh.
    python = site.get("spark.pyspark.python", None) or jvm.System.getenv("PYSPARK_PYTHON")
    with _environment({"PYSPARK_PYTHON": python} if python else {}):
        return _create(missing | given)


def _create(configuration: dict[str, Any]) -> "SparkSession":
    from pyspark.sql import SparkSession  # noqa: PLC0415

    with _printable_errors():
        return SparkSession.builder.config(map=configuration).getOrCreate()


def _java() -> Path:
    from raftq.spark.versions import NEWEST_JAVA  # noqa: PLC0415 - needs pyspark.

    return find_java(NEWEST_JAVA).path


def _check_pyspark() -> None:
    """Check that the extra is installed, and that Spark does not run in this process."""
    try:
        # Optional dependencies, and slow to import.
        import pandas  # noqa: F401, ICN001, PLC0415
        import pyarrow  # noqa: F401, ICN001, PLC0415
        from pyspark import SparkContext  # noqa: PLC0415

        import raftq.spark.versions  # noqa: F401, PLC0415
    except ImportError as error:
        raise missing_package(error) from error
    if SparkContext._active_spark_context is not None:  # noqa: SLF001 - there is no other way to know.
        raise RuntimeError("Spark already runs in this process; use that session, or stop it first")


def _end_idle_jvm() -> None:
    """End the JVM that pyspark keeps after `spark.stop()`. pyspark starts another when it needs one."""
    from pyspark import SparkContext  # noqa: PLC0415

    if SparkContext._gateway is not None:  # noqa: SLF001
        _stop()


def missing_package(error: ImportError) -> SparkUnavailableError:
    """The error for a missing package of the extra `spark`."""
    return SparkUnavailableError(f"Spark needs the package {error.name}: `pip install '.[spark]'` in a checkout")


def _prepare(scratch: Path) -> None:
    for name in ("configuration", "local", "temporary", "warehouse"):
        (scratch / name).mkdir()
    # Spark needs a directory, and the package may be in a zip file.
    logging = files("raftq.spark").joinpath("log4j2.properties").read_bytes()
    (scratch / "configuration" / "log4j2.properties").write_bytes(logging)


def is_local(master: str) -> bool:
    """Whether a session on `master` is certain to be raftq's own local Spark."""
    return names_local(master) and not all(map(os.environ.get, _GATEWAY_VARIABLES))


def names_local(master: str) -> bool:
    """Whether `master` runs its tasks in the driver's JVM."""
    return master == "local" or master.startswith("local[")


def _cores(master: str) -> int:
    """How many tasks a local master runs at a time: local, local[N], local[*], local[N,retries]."""
    wanted = master.removeprefix("local").strip("[]").partition(",")[0].strip()
    if wanted == "*":
        return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return int(wanted) if wanted else 1


def _configuration(
    *, master: str, memory: str, scratch: Path, shuffle_partitions: int | None, short_job: bool
) -> dict[str, str]:
    """The settings of raftq's own local Spark."""
    # A parallel collector does not pay off in a job of seconds.
    collector = ["-XX:+UseSerialGC"] if short_job else []
    return {
        **_DEFAULTS,
        **(_SHORT_JOB_SETTINGS if short_job else {}),
        _JAVA_OPTIONS: " ".join(_java_options(scratch, *collector, short_job=short_job)),
        "spark.master": master,
        "spark.driver.memory": memory,
        "spark.driver.host": _LOOPBACK,
        "spark.driver.bindAddress": _LOOPBACK,
        "spark.local.dir": str(scratch / "local"),
        "spark.sql.shuffle.partitions": str(shuffle_partitions or _cores(master)),
        "spark.sql.warehouse.dir": (scratch / "warehouse").as_uri(),
    }


def _java_options(scratch: Path, *others: str, short_job: bool) -> list[str]:
    """The JVM's options. Only `others` may name a garbage collector: Java fails if a site names a second."""
    return [
        f"-Djava.io.tmpdir={shlex.quote(str(scratch / 'temporary'))}",
        "-XX:-UsePerfData",  # A crash would leave an hsperfdata file in /tmp.
        *others,
        *(["-XX:TieredStopAtLevel=1"] if short_job else []),
    ]


def _merge(configuration: dict[str, str], settings: Mapping[str, str]) -> None:
    for name, value in settings.items():
        if name == _JAVA_OPTIONS:
            configuration[name] += f" {value}"
        else:
            configuration[name] = value


def _variables(*, java_home: Path, master: str, quiet: bool, scratch: Path) -> dict[str, str | None]:
    """How the JVM's environment differs from this process's. None removes a variable."""
    pythons = dict.fromkeys(("PYSPARK_PYTHON", "PYSPARK_DRIVER_PYTHON"), sys.executable)
    variables: dict[str, str | None] = {
        **dict.fromkeys(_GATEWAY_VARIABLES),
        "JAVA_HOME": str(java_home),
        "PYTHONPATH": python_path(),
    }
    if names_local(master):
        return variables | {
            **dict.fromkeys(_FOREIGN_VARIABLES),
            **pythons,
            "SPARK_CONF_DIR": str(scratch / "configuration") if quiet else None,
            "SPARK_LOCAL_IP": _LOOPBACK,
        }
    # The site's spark.driver.memory takes precedence over the variable.
    defaults = {**pythons, "SPARK_DRIVER_MEMORY": _MEMORY, "SPARK_CONF_DIR": None}
    return variables | {name: os.environ.get(name) or value for name, value in defaults.items()}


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
        if gateway is not None and gateway.proc is None:
            # The JVM is spark-submit's, and may serve another session. After a `foreachBatch` it
            # holds connections to the callback server, and stopping that would wait for them forever.
            gateway.close(keep_callback_server=True)
        elif gateway is not None:
            gateway.shutdown()
    except Exception:  # noqa: S110
        pass  # The JVM is gone or does not respond. Either way it is stopped below.
    if gateway is not None and gateway.proc is not None:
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
    except OSError, subprocess.TimeoutExpired:
        jvm.kill()
        jvm.wait()


def _undo_changes_of_pyspark(interrupt_handler: Any, scratch: Path) -> None:
    # pyspark's SIGINT handler would call the JVM that has exited. The previous handler is None, and
    # cannot be restored, if it was not installed from Python.
    in_main_thread = threading.current_thread() is threading.main_thread()
    if in_main_thread and interrupt_handler is not None:
        signal.signal(signal.SIGINT, interrupt_handler)
    sys.path[:] = [entry for entry in sys.path if not entry.startswith(str(scratch))]
