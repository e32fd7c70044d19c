"""A standalone Spark cluster on this machine."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pyspark
from support.waiting import until

from raftq.spark.java import find_java
from raftq.spark.session import python_path
from raftq.spark.versions import NEWEST_JAVA

SITE_SETTINGS = {
    "spark.authenticate": "true",
    "spark.authenticate.secret": "of-this-test",
    "spark.network.crypto.enabled": "true",
    "spark.io.encryption.enabled": "true",
    "spark.driver.host": "127.0.0.1",
    "spark.driver.memory": "900m",
    "spark.driver.extraJavaOptions": "-XX:+UseParallelGC -XX:TieredStopAtLevel=1",
    "spark.executor.extraJavaOptions": "-XX:+UseSerialGC -XX:TieredStopAtLevel=1",
    "spark.pyspark.python": sys.executable,
    "spark.sql.session.timeZone": "Asia/Kolkata",
}


@contextmanager
def process(log, *command, **variables):
    """A process group that ends with the block."""
    environment = os.environ | {
        "JAVA_HOME": str(find_java(NEWEST_JAVA).path),
        "SPARK_HOME": str(log.parent / "site"),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_DAEMON_JAVA_OPTS": "-XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData "
        "-Dspark.master.rest.enabled=false",
        "SPARK_LOCAL_DIRS": str(log.parent),
        "TMPDIR": str(log.parent),
        "PYTHONPATH": python_path() or "",
    }
    with log.open("w") as output:
        started = subprocess.Popen(
            command, env=environment | variables, stdout=output, stderr=output, start_new_session=True
        )
    try:
        yield started
    finally:
        with suppress(ProcessLookupError):
            os.killpg(started.pid, signal.SIGKILL)
        started.wait()


@contextmanager
def standalone(directory, workers=("worker1", "worker2"), settings=SITE_SETTINGS, variables=None):
    """A site's installation, with a master and workers of one core; yields the master's URL.

    `variables` has the environment variables of some workers, by name.
    """
    home = directory / "site"
    (home / "conf").mkdir(parents=True)
    for name in ("bin", "jars", "python"):
        (home / name).symlink_to(Path(pyspark.__file__).with_name(name))
    settings = settings | {"spark.mine": "site", "spark.sql.warehouse.dir": home / "warehouse"}
    lines = [f"{name} {value}\n" for name, value in settings.items()]
    (home / "conf" / "spark-defaults.conf").write_text("".join(lines))
    launcher, log = home / "bin" / "spark-class", directory / "master.log"
    common = ("--host", "127.0.0.1", "--port", "0", "--webui-port", "0")
    with ExitStack() as stack:
        stack.enter_context(process(log, launcher, "org.apache.spark.deploy.master.Master", *common))
        until(lambda: "ALIVE" in log.read_text(), seconds=120, every=0.02)
        url = re.search(r"spark://127\.0\.0\.1:\d+", log.read_text())[0]
        for name in workers:
            own = ("--cores", "1", "--memory", "1g", "--work-dir", directory / name, url)
            command = (launcher, "org.apache.spark.deploy.worker.Worker", *common, *own)
            environment = (variables or {}).get(name, {})
            stack.enter_context(process(directory / f"{name}.log", *command, **environment))
        yield url
