"""`raftq tls`, and the option --tls-ca of every command that connects to a cluster."""

import os
import shlex
from functools import cache
from pathlib import Path
from typing import Annotated, Any

import typer

from raftq.cli.framework.options import DIRECTORY, TLS_CA_GIVEN, JsonOption
from raftq.cli.framework.output import print_json, print_text
from raftq.client.transport.url import CA_VARIABLE
from raftq.env.tls import DEFAULT_DAYS

app = typer.Typer(no_args_is_help=True, help="Create and renew TLS certificates.")

DirectoryArgument = Annotated[Path, typer.Argument(**DIRECTORY, help="Directory of the files.")]
DaysOption = Annotated[
    int, typer.Option(min=1, max=3_650, help="Lifetime of the node certificate.")
]
_HOSTS_HELP = "Every host name and IP address at which a node is dialled, separated by commas."


@app.command()
def init(
    directory: DirectoryArgument,
    hosts: Annotated[list[str], typer.Option(help=_HOSTS_HELP, metavar="A,B")],
    days: DaysOption = DEFAULT_DAYS,
    as_json: JsonOption = False,
) -> None:
    """Create a certificate authority, and one certificate for all nodes.

    Writes ca.pem, ca.key, node.pem and node.key, and never overwrites them.

    ```
    raftq tls init certs --hosts a.example,b.example,10.0.0.3
    ```
    """
    from raftq.env.tls import certificates  # noqa: PLC0415 - needs the extra.

    certificates.create(directory, _split(hosts), days)
    _report(directory, as_json=as_json)


@app.command()
def renew(
    directory: DirectoryArgument,
    hosts: Annotated[
        list[str] | None, typer.Option(help=f"{_HOSTS_HELP} By default unchanged.", metavar="A,B")
    ] = None,
    days: DaysOption = DEFAULT_DAYS,
    as_json: JsonOption = False,
) -> None:
    """Replace node.pem and node.key, keeping the authority. Nodes load them without a restart.

    ```
    raftq tls renew certs
    raftq tls renew certs --hosts a.example,b.example,c.example,d.example
    ```
    """
    from raftq.env.tls import certificates  # noqa: PLC0415 - needs the extra.

    names = _split(hosts) if hosts else certificates.inspect(directory / "node.pem").hosts
    certificates.issue(directory, names, days)
    _report(directory, as_json=as_json)


def _split(hosts: list[str]) -> list[str]:
    return " ".join(hosts).replace(",", " ").split()


def _report(directory: Path, *, as_json: bool) -> None:
    from raftq.env.tls import certificates  # noqa: PLC0415 - needs the extra.

    made = certificates.inspect(directory / "node.pem")
    names = {"ca": "ca.pem", "ca_key": "ca.key", "cert": "node.pem", "key": "node.key"}
    files = {role: str(directory / name) for role, name in names.items()}
    if as_json:
        print_json({**files, "hosts": made.hosts, "expires": made.expires.isoformat()})
        return
    ca, ca_key, cert, key = map(shlex.quote, files.values())
    print_text(f"Certificate for {', '.join(made.hosts)}, valid until {made.expires:%Y-%m-%d}.")
    print_text(f"Nodes:   raftq node ... --tls-cert {cert} --tls-key {key} --tls-ca {ca}")
    print_text(f"Clients: export {CA_VARIABLE}={ca} RAFTQ_URL=raftqs://HOST:7400")
    print_text(f"Keep {ca_key} off the nodes: only `raftq tls renew` needs it.")


def add_ca_option(command: Any) -> None:
    """Give --tls-ca to each command in this tree that has --url or `--to URL`."""
    for child in getattr(command, "commands", {}).values():
        add_ca_option(child)
    names = [parameter.name for parameter in command.params]
    urls = [
        position
        for position, each in enumerate(command.params)
        if each.name == "url" or (each.name, each.metavar) == ("to", "URL")
    ]
    if urls and "tls_ca" not in names:
        command.params.insert(urls[0] + 1, _ca_option())


@cache
def _ca_option() -> Any:
    """Taken from a template command, because the constructor of options differs between versions."""
    template = typer.Typer(add_completion=False)
    text = f"CA file for a raftqs:// URL. By default {CA_VARIABLE}, or the system's CAs."

    @template.command()
    def command(
        tls_ca: Annotated[
            str | None,
            typer.Option(
                metavar="FILE", help=text, callback=_export_ca, expose_value=False, is_eager=True
            ),
        ] = None,
    ) -> None: ...

    return typer.main.get_command(template).params[0]


def _export_ca(context: typer.Context, value: str | None) -> None:
    """Set the variable while the command runs, so that its worker processes see it too."""
    if value is None:
        return
    if not value:
        raise typer.BadParameter("the file name is empty")
    previous = os.environ.get(CA_VARIABLE)

    def restore() -> None:
        del os.environ[CA_VARIABLE]
        if previous is not None:
            os.environ[CA_VARIABLE] = previous

    os.environ[CA_VARIABLE] = value
    context.meta[TLS_CA_GIVEN] = True
    context.find_root().call_on_close(restore)
