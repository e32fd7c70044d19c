"""Runs the programs of the project in django_project."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from support.contrib_processes import running
from support.waiting import until

PROJECT = Path(__file__).parent / "django_project"
BACKEND = "raftq.contrib.django.RaftqBackend"


class Shop:
    def __init__(self, directory, database, **options):
        self.log = directory / "log"
        self.log.touch()
        self._database = database
        self.configure(**options)

    def configure(self, queues_allowed=("default",), **options):
        backend = {"BACKEND": BACKEND, "QUEUES": queues_allowed, "OPTIONS": options}
        self.env = {
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "SHOP_DATABASES": json.dumps({"default": self._database}),
            "SHOP_TASKS": json.dumps({"default": backend}),
        }

    def manage(self, *arguments, status=0):
        done = subprocess.run(
            [sys.executable, PROJECT / "manage.py", *arguments],
            env=os.environ | self.env,
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    @contextmanager
    def start(self, *arguments, env=None, **options):
        with (
            self.log.open("ab") as log,
            running(*arguments, env=self.env | (env or {}), cwd=PROJECT, stdout=log, stderr=log, **options) as process,
        ):
            try:
                yield process
            finally:
                print(self.log.read_text())

    def worker(self, *arguments, env=None):
        return self.start("manage", "raftq_worker", *arguments, env=env)

    def wait_for_log(self, text):
        until(lambda: text in self.log.read_text())


def stop(process):
    process.terminate()
    assert process.wait(60) == 0
