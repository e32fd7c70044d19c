"""`raftq tls`: create and renew certificates."""

from pathlib import Path
from typing import Annotated

import typer

from raftq.base.connection_variables import CA_VARIABLE
from raftq.base.env.tls import DEFAULT_DAYS
from raftq.base.text.shell_commands import quoted
from raftq.cli.framework.declaration import App
from raftq.cli.framework.output import print_json, print_text
from raftq.cli.framework.shared_options import DIRECTORY, JsonOption

app = App(help="Create and renew TLS certificates.")

DirectoryArgument = Annotated[Path, typer.Argument(**DIRECTORY, help="Directory of the files.")]
DaysOption = Annotated[int, typer.Option(min=1, max=3_650, help="Lifetime of the node and gateway certificates.")]
GatewayHostsOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="A,B",
        help="Also write gateway.pem and gateway.key for these names, which should not be a node's. "
        "That key cannot join the cluster.",
    ),
]
_HOSTS_HELP = "Every host name and IP address at which a node is dialled, separated by commas."


@app.command()
def init(
    directory: DirectoryArgument,
    hosts: Annotated[list[str], typer.Option(help=_HOSTS_HELP, metavar="A,B")],
    days: DaysOption = DEFAULT_DAYS,
    gateway_hosts: GatewayHostsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a certificate authority, and one certificate for all nodes.

    Writes ca.pem, ca.key, node.pem and node.key, and never overwrites them.

    ```
    raftq tls init certs --hosts a.example,b.example,10.0.0.3
    raftq tls init certs --hosts a.example,b.example,c.example --gateway-hosts queues.example
    ```
    """
    from raftq.base.env.tls import certificates  # noqa: PLC0415 - needs the extra.

    gateways = _split(gateway_hosts) if gateway_hosts else None
    certificates.create(directory, _split(hosts), days, gateways)
    _report(directory, with_gateway=bool(gateways), as_json=as_json)


@app.command()
def renew(
    directory: DirectoryArgument,
    hosts: Annotated[list[str] | None, typer.Option(help=f"{_HOSTS_HELP} By default unchanged.", metavar="A,B")] = None,
    days: DaysOption = DEFAULT_DAYS,
    gateway_hosts: GatewayHostsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Replace the nodes' and the gateways' certificates and keys, keeping the authority.

    They keep their hosts unless you name others. Nodes and gateways load them without a restart.

    ```
    raftq tls renew certs
    raftq tls renew certs --hosts a.example,b.example,c.example,d.example
    raftq tls renew certs --gateway-hosts queues.example
    ```
    """
    from raftq.base.env.tls import certificates  # noqa: PLC0415 - needs the extra.

    names = _split(hosts) if hosts else certificates.inspect(directory / "node.pem").hosts
    gateways = _split(gateway_hosts) if gateway_hosts else None
    if gateways is None and (directory / "gateway.pem").exists():
        gateways = certificates.inspect(directory / "gateway.pem").hosts
    certificates.renew(directory, names, days, gateways)
    _report(directory, with_gateway=bool(gateways), as_json=as_json)


def _split(hosts: list[str]) -> list[str]:
    return " ".join(hosts).replace(",", " ").split()


def _report(directory: Path, *, with_gateway: bool, as_json: bool) -> None:
    from raftq.base.env.tls import certificates  # noqa: PLC0415 - needs the extra.

    made = certificates.inspect(directory / "node.pem")
    names = {"ca": "ca.pem", "ca_key": "ca.key", "cert": "node.pem", "key": "node.key"}
    if with_gateway:
        names |= {"gateway_cert": "gateway.pem", "gateway_key": "gateway.key"}
    files = {role: str(directory / name) for role, name in names.items()}
    if as_json:
        print_json({**files, "hosts": made.hosts, "expires": made.expires.isoformat()})
        return
    ca, ca_key, cert, key, *gateway_files = map(quoted, files.values())
    print_text(f"Certificate for {', '.join(made.hosts)}, valid until {made.expires:%Y-%m-%d}.")
    print_text(f"Nodes:   raftq node ... --tls-cert {cert} --tls-key {key} --tls-ca {ca}")
    if with_gateway:
        cert, key = gateway_files
        print_text(f"Gateway: raftq gateway ... --tls-cert {cert} --tls-key {key}")
    print_text(f"Clients: export {CA_VARIABLE}={ca} RAFTQ_URL=raftqs://HOST:7400")
    print_text(f"Keep {ca_key} off the nodes: only `raftq tls renew` needs it.")
