"""`raftq gateway`: serve the Amazon SQS API, and a dashboard at /ui, in front of a cluster."""

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from raftq.base.env.service_manager import ServiceManager
from raftq.base.env.service_output import buffer_output
from raftq.base.env.signals import survive_hangup
from raftq.base.security.allow_open import ALLOW_OPEN_VARIABLE
from raftq.cli.framework.connect import advised, client_options, cluster_logins
from raftq.cli.framework.output import print_json, print_note, print_text
from raftq.cli.framework.shared_options import (
    DEFAULT_TIMEOUT,
    DEFAULT_URL,
    FILE,
    JsonOption,
    ServerOptions,
    TimeoutOption,
    UrlOption,
)
from raftq.embedded.address import parse_address
from raftq.errors import NotInstalled
from raftq.gateway.settings import DEFAULT_ACCOUNT, DEFAULT_PORT, DEFAULT_REGION, Settings, read_key_file

_Listen = Annotated[str, typer.Option(metavar="HOST:PORT", help="Address to listen on. Port 0 picks a free one.")]
_PublicUrl = Annotated[
    str | None,
    typer.Option(metavar="URL", help="The URL that clients use, if there is a proxy. For queue URLs and signatures."),
]
_AllowHost = Annotated[
    list[str] | None, typer.Option(metavar="NAME", help="Another DNS name of an open cluster's gateway. Repeatable.")
]
_KeyFile = Annotated[
    Path | None,
    typer.Option(**FILE, help="Encrypt new queues. Each line has a key of 64 hex digits, alone or as orders=HEX."),
]
_Certificate = Annotated[Path | None, typer.Option(**FILE, help="Serve HTTPS with this PEM chain.")]
_Federation = Annotated[bool, typer.Option("--federation", help="Serve the federation whose home cluster is --url.")]
_AllowOpen = Annotated[
    bool,
    typer.Option(
        "--allow-open",
        envvar=ALLOW_OPEN_VARIABLE,
        help="Serve a cluster without users, or plain HTTP, beyond loopback. Only for a network that you trust.",
    ),
]
_UsageLog = Annotated[Path | None, typer.Option(**FILE, help="Append usage records as JSON lines.")]


def require_extra() -> None:
    """Check that the optional dependencies of the gateway are installed.

    Raises: NotInstalled.
    """
    if not all(map(find_spec, ("starlette", "uvicorn", "httptools", "async_lru", "jinja2"))):
        raise NotInstalled('the gateway needs its extra: pip install ".[gateway]" in a checkout')


def gateway(
    url: UrlOption = DEFAULT_URL,
    listen: _Listen = f"127.0.0.1:{DEFAULT_PORT}",
    workers: Annotated[int, typer.Option(min=1, max=256, help="Number of processes.")] = 1,
    public_url: _PublicUrl = None,
    account: Annotated[str, typer.Option(help="Account id in URLs and ARNs.")] = DEFAULT_ACCOUNT,
    region: Annotated[str, typer.Option(help="Region in ARNs.")] = DEFAULT_REGION,
    allow_host: _AllowHost = None,
    tls_cert: _Certificate = None,
    tls_key: Annotated[Path | None, typer.Option(**FILE, help="The certificate's key.")] = None,
    encryption_key_file: _KeyFile = None,
    usage_log: _UsageLog = None,
    federation: _Federation = False,
    allow_open: _AllowOpen = False,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
    as_json: JsonOption = False,
) -> None:
    """Serve the Amazon SQS API in front of a cluster.

    ```
    raftq gateway --url raftq://127.0.0.1:7400 --listen 127.0.0.1:9324
    aws sqs create-queue --queue-name orders --endpoint-url http://127.0.0.1:9324
    ```

    Prints the endpoint once it is listening. Gateways are stateless: run as many as you need.
    If the cluster has users, log in as an administrator; requests must then be signed with an access key.
    Beyond loopback, it needs users and HTTPS (--tls-cert, or an https:// --public-url), or else --allow-open.
    """
    survive_hangup()
    buffer_output()
    service = ServiceManager.take_from_environment()
    require_extra()
    from raftq.gateway.server import run  # noqa: PLC0415

    options = client_options(ServerOptions(url, timeout))
    keys = read_key_file(encryption_key_file) if encryption_key_file else {}
    address = parse_address(listen)
    settings = Settings(
        url=url,
        client_options=options,
        federation=federation,
        cluster_options=cluster_logins() if federation else {},
        host=address.host,
        port=address.port,
        public_url=public_url,
        allowed_hosts=tuple(allow_host or ()),
        account=account,
        region=region,
        tls_cert=tls_cert,
        tls_key=tls_key,
        encryption_keys=options["encryption_keys"] | keys,
        usage_log=usage_log,
        allow_open=allow_open,
    )

    def announce(endpoint: str) -> None:
        if as_json:
            print_json({"endpoint": endpoint, "account": account, "region": region})
        else:
            print_text(endpoint)
            print_note(f"the dashboard is at {endpoint}/ui; Ctrl-C stops the gateway")

    with advised():
        run(settings, workers, announce, service)
