"""Install the checkout into the running virtual environment. tools/setup calls this.

It tries the pinned versions first, with uv and then with pip. Nothing but pip is installed yet, so
it imports only the standard library.
"""

import argparse
import ast
import os
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TextIO

ROOT = Path(__file__).resolve().parents[1]
PINS = ROOT / "tools" / "constraints.txt"
PINS_HEADER = "# The versions that tools/setup installs. `tools/setup --update-pins` rewrites this file.\n"
UNPINNED = Path(sys.prefix, "raftq-unpinned")
"""While this file exists, tools/setup says at each run that the versions are not the pinned ones."""

EXTRAS = ("spark", "bench", "dev")
NOT_FOR_THE_DEMO = ("matplotlib",)
"""The demo needs the extra `spark`, but draws no plots."""

INSTALL_TOOLS = ("uv", "editables", "setuptools")
"""Pinned too: hatchling needs editables for a checkout, and PySpark is built with setuptools."""

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-input")
UV = (sys.executable, "-m", "uv", "--no-config", "--no-progress")

PIP_SECTIONS = ("global", "install", ":env:")
"""A later section overrides an earlier one."""

UV_VARIABLES = {
    "index-url": ("UV_DEFAULT_INDEX",),
    "proxy": ("HTTP_PROXY", "HTTPS_PROXY"),
    "retries": ("UV_HTTP_RETRIES",),
    "keyring-provider": ("UV_KEYRING_PROVIDER",),
}
"""Settings of pip that uv takes unchanged. Variables keep passwords off the command line."""

UV_PATHS = {"cert": "SSL_CERT_FILE", "client-cert": "SSL_CLIENT_CERT"}
"""Settings of pip that name a file. pip expands a leading `~` in them, and uv does not."""

UV_LISTS = {
    "extra-index-url": ("UV_INDEX", " "),
    "trusted-host": ("UV_INSECURE_HOST", " "),
    "find-links": ("UV_FIND_LINKS", ","),
}
"""Settings of pip that hold several values, each with uv's variable and its separator."""

IRRELEVANT_SETTINGS = {
    "break-system-packages",
    "cache-dir",
    "disable-pip-version-check",
    "no-color",
    "no-input",
    "no-python-version-warning",
    "no-warn-script-location",
    "progress-bar",
    "quiet",
    "require-virtualenv",
    "root-user-action",
    "verbose",
}
"""These change neither what is installed nor where it comes from."""


class OnlyPipError(Exception):
    """uv cannot be used here. The message says why."""


def list_pip_settings() -> str:
    """Return the output of `pip config list`. It can hold passwords, so it stays out of the log.

    Raises:
        OnlyPipError: if that command fails, or leaves settings out.
    """
    command = [sys.executable, "-m", "pip", "config", "list"]
    # With its setting `quiet`, pip would list nothing, and uv would use the public index.
    variables = os.environ | {"PIP_QUIET": "0"}
    listing = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    # A listing that lacks the variable set above may lack other settings too.
    if listing.returncode != 0 or ":env:.quiet=" not in listing.stdout:
        raise OnlyPipError("pip's settings cannot be read")
    return listing.stdout


def parse_pip_settings(listing: str) -> dict[str, str]:
    """Return the settings that `pip install` obeys, from the output of `pip config list`.

    Raises:
        OnlyPipError: if the listing does not show which of two values pip obeys.
    """
    settings: dict[str, str] = {}
    for section in PIP_SECTIONS:
        values = _parse_section(listing, section)
        # pip ignores empty values.
        settings |= {name: value for name, value in values.items() if value}
    # `pip config` itself has already read this file.
    settings.pop("config-file", None)
    return settings


def _parse_section(listing: str, section: str) -> dict[str, str]:
    values: dict[str, str] = {}
    for line in listing.splitlines():
        key, _, quoted = line.partition("=")
        if not key.startswith(f"{section}."):
            continue
        name = key.removeprefix(f"{section}.")
        value = ast.literal_eval(quoted)
        # Newer versions of pip list every file's value, sorted by file name and not by precedence.
        if name in values and values[name] != value and name not in IRRELEVANT_SETTINGS:
            raise OnlyPipError(f"pip's configuration files give {key} several values")
        values[name] = value
    return values


def uv_environment(settings: Mapping[str, str], inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make uv fetch packages where pip would.

    uv reads none of pip's settings. If one were dropped, a machine that must use a private index
    could install from the public one, so any setting without a translation leaves the work to pip.

    Raises:
        OnlyPipError: for such a setting.
    """
    variables = {
        name: value
        for name, value in inherited.items()
        if not name.startswith("UV_") or name in {"UV_CACHE_DIR", "UV_LINK_MODE"}
    }
    # Like pip, choose among the versions on all indexes, and trust the system's certificates.
    variables["UV_INDEX_STRATEGY"] = "unsafe-best-match"
    variables["UV_SYSTEM_CERTS"] = "1"
    for name, value in settings.items():
        if name in UV_VARIABLES:
            variables |= dict.fromkeys(UV_VARIABLES[name], value)
        elif name in UV_PATHS:
            variables[UV_PATHS[name]] = _expand_home(value)
        elif name in UV_LISTS:
            variable, separator = UV_LISTS[name]
            values = value.split()
            if name == "find-links":
                links = map(_expand_home, values)
                # pip skips a directory that does not exist, but uv would fail.
                values = [each for each in links if "://" in each or Path(each).exists()]
            if values:
                variables[variable] = separator.join(values)
        elif name in {"timeout", "default-timeout"}:
            variables["UV_HTTP_TIMEOUT"] = str(max(1, round(float(value))))
        elif name == "no-cache-dir":
            variables["UV_NO_CACHE"] = "1"  # pip disables its cache for any value, even "false".
        elif name not in IRRELEVANT_SETTINGS:
            raise OnlyPipError(f"pip's setting {name} is not passed on to uv")
    return variables


def _expand_home(location: str) -> str:
    return os.path.expanduser(location)  # noqa: PTH111 - Path would rewrite the slashes of a URL.


def read_project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))


def requirements_of(task: str) -> list[str]:
    if task == "all":
        return ["--editable", f".[{','.join(EXTRAS)}]"]
    spark = read_project()["project"]["optional-dependencies"]["spark"]
    return ["--editable", ".", *(each for each in spark if not each.startswith(NOT_FOR_THE_DEMO))]


def say(text: str) -> None:
    print(f"raftq: {text}", file=sys.stderr, flush=True)


class Installer:
    """Runs pip and uv, and writes their output to `log`."""

    def __init__(self, log: TextIO, scratch: Path) -> None:
        self._log = log
        self._began = time.monotonic()
        # PySpark comes as source. Compressing its jars into a wheel again would take half a minute.
        build_settings = scratch / "build.cfg"
        build_settings.write_text("[bdist_wheel]\ncompression = stored\n")
        self._variables = os.environ | {"DIST_EXTRA_CONFIG": str(build_settings)}

    def install(self, requirements: Sequence[str]) -> bool:
        if self._install(requirements, pinned=True):
            UNPINNED.unlink(missing_ok=True)
            return True
        UNPINNED.touch()
        say(f"the versions in {PINS.relative_to(ROOT)} cannot be installed; resolving afresh")
        return self._install(requirements, pinned=False)

    def update_pins(self) -> bool:
        """Pin the newest versions that work on the oldest supported Python."""
        project = read_project()
        oldest_python = project["project"]["requires-python"].removeprefix(">=")
        tools = [*INSTALL_TOOLS, *project["build-system"]["requires"]]
        command = [*UV, "pip", "compile", "pyproject.toml", "-", "--no-header", "--no-annotate"]
        command += ["--python-version", oldest_python, *(f"--extra={each}" for each in EXTRAS)]
        resolved = subprocess.run(
            command,
            env=self._prepare_uv(["--upgrade"]),
            input="\n".join(tools),
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            check=False,
        )
        if resolved.returncode == 0:
            PINS.write_text(PINS_HEADER + resolved.stdout)
        return resolved.returncode == 0

    def _install(self, requirements: Sequence[str], *, pinned: bool) -> bool:
        # A relative path, because uv splits the values of these options at spaces.
        pins = str(PINS.relative_to(ROOT))
        constraint = ["--constraint", pins] if pinned else []
        # Compiling is left to each module's first import, unless Python may not save the result.
        needs_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
        try:
            variables = self._prepare_uv(constraint)
            command = [*UV, "pip", "install", "--python", sys.executable, *constraint]
            if pinned:
                command += ["--build-constraint", pins]
            if needs_bytecode:
                command.append("--compile-bytecode")
            if self._run([*command, *requirements], variables):
                return True
            say("uv failed; installing with pip, which takes minutes")
        except OnlyPipError as reason:
            say(f"{reason}; installing with pip, which takes minutes")
        command = [*PIP, "install", "--progress-bar", "off", *constraint]
        if not needs_bytecode:
            command.append("--no-compile")
        return self._run([*command, *requirements], self._variables)

    def _prepare_uv(self, pip_options: Sequence[str]) -> dict[str, str]:
        """Install uv, and return its environment.

        Raises:
            OnlyPipError: if uv would not follow pip's settings, or cannot be installed.
        """
        variables = uv_environment(parse_pip_settings(list_pip_settings()), self._variables)
        # Building uv from source would need Rust, and take longer than it saves.
        command = [*PIP, "install", "--progress-bar", "off", "--only-binary", "uv", *pip_options]
        if not self._run([*command, "uv"], self._variables):
            raise OnlyPipError("uv cannot be installed")
        return variables

    def _run(self, command: Sequence[str], variables: Mapping[str, str]) -> bool:
        """Run a command. On a terminal, one line shows what it is doing."""
        with subprocess.Popen(
            command,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as process:
            assert process.stdout is not None
            for line in process.stdout:
                print(line, end="", file=self._log, flush=True)
                self._show(f"  {time.monotonic() - self._began:4.0f} s  {line.strip():.60}")
        self._show("")
        return process.returncode == 0

    def _show(self, progress: str) -> None:
        if sys.stderr.isatty():
            print(f"\r\033[K{progress}", end="", file=sys.stderr, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", choices=("all", "demo", "update-pins"))
    parser.add_argument("log", type=Path)
    options = parser.parse_args()
    os.chdir(ROOT)
    with options.log.open("w") as log, tempfile.TemporaryDirectory() as scratch:
        installer = Installer(log, Path(scratch))
        if options.task == "update-pins":
            try:
                succeeded = installer.update_pins()
            except OnlyPipError as reason:
                sys.exit(f"raftq: updating the pins needs uv, but {reason}")
        else:
            succeeded = installer.install(requirements_of(options.task))
    sys.exit(not succeeded)


if __name__ == "__main__":
    main()
