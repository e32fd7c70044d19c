"""Runs a real Prometheus, and promtool's tests of queries and rules."""

import json
import re
import shutil
import subprocess
from contextlib import contextmanager
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest

NEEDS_PROMETHEUS = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")), reason="needs prometheus and promtool"
)


@contextmanager
def prometheus_server(directory, *flags):
    """Serves `prometheus.yml` and `data` of the directory. Yields a function that calls its API."""
    command = [
        "prometheus",
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        "--web.listen-address=127.0.0.1:0",
        *flags,
    ]
    with subprocess.Popen(command, cwd=directory, stderr=subprocess.PIPE, text=True) as server:
        try:
            log = ""
            while "Server is ready" not in log or "Listening on" not in log:
                line = server.stderr.readline()
                assert line, log
                log += line
            [address] = re.findall(r'"Listening on".* address=(\S+)', log)

            def get(path, parameters):
                url = f"http://{address}/api/v1/{path}?{urlencode(parameters)}"
                with build_opener(ProxyHandler({})).open(url) as response:
                    return json.load(response)["data"]

            yield get
        finally:
            server.kill()


def check_queries(directory, series, expected, *, interval="1m", rule_files=()):
    """`series` has promtool's values by series; `expected` has (query, time, values by labels)."""
    test = {
        "interval": interval,
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": query,
                "eval_time": at,
                "exp_samples": [{"labels": key, "value": value} for key, value in samples.items()],
            }
            for query, at, samples in expected
        ],
    }
    path = directory / "test.yml"
    files = list(map(str, rule_files))
    path.write_text(json.dumps({"rule_files": files, "evaluation_interval": interval, "tests": [test]}))
    subprocess.run(["promtool", "test", "rules", path], check=True)
