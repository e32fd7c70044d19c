"""`raftq dev`: a cluster on this machine, one process per node, until Ctrl-C."""

import asyncio
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import typer

from raftq.base.addresses import GATEWAY_PORT
from raftq.base.env import loop
from raftq.base.env.service_output import buffer_output
from raftq.base.env.signals import stop_on_signal, survive_hangup
from raftq.base.task_groups import cancel_all
from raftq.base.text.shell_commands import quoted, raftq_command
from raftq.cli.framework.output import print_error, print_json, print_note, print_text
from raftq.cli.framework.passwords import local_admin_password, local_key_file
from raftq.cli.framework.shared_options import DEFAULT_TIMEOUT, DIRECTORY, DURATION_WITH_UNIT, JsonOption
from raftq.embedded.launcher.processes import Processes

_SHUTDOWN_SECONDS = 25.0
_POLL_SECONDS = 0.5
_REPORT_SECONDS = 4.0
"""The time between reports on nodes that are not ready. Most starts take less."""

_MAJORITY_SECONDS = 8.0
"""After this long a ready majority is enough. The other nodes have been reported by then."""


def dev(
    nodes: Annotated[int, typer.Option(min=1, max=9, help="Number of nodes.")] = 3,
    data: Annotated[
        Path, typer.Option(**DIRECTORY, help="Parent of the nodes' data directories. It is reused on restart.")
    ] = Path("raftq-data"),
    port: Annotated[
        int,
        typer.Option(
            min=0,
            max=65_000,
            help="Client port of the first node; the others follow. Peer ports are 100 higher, "
            "health and metrics ports 200 higher. 0 picks free ports.",
        ),
    ] = 7400,
    secure: Annotated[
        bool, typer.Option("--secure", help="Use TLS and require a login. Creates DATA/tls and DATA/admin-password.")
    ] = False,
    gateway: Annotated[
        bool,
        typer.Option(
            "--gateway",
            help=f"Also run the SQS gateway: on port {GATEWAY_PORT}, or 300 above another --port. "
            "Queues that ask for encryption use DATA/encryption-key.",
        ),
    ] = False,
    erase_within: Annotated[
        float | None,
        typer.Option(
            **DURATION_WITH_UNIT,
            help="Give every node this --erase-within: a deadline for removing settled and deleted messages from disk.",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Run a cluster on this machine for development. Ctrl-C stops it.

    ```
    raftq dev --nodes 3 --data ./raftq-data
    ```

    Prints the URL once the cluster is ready. In another terminal:

    ```
    raftq queue create orders --partitions 4
    raftq send orders "hello"
    raftq receive orders
    ```
    """
    survive_hangup()
    buffer_output()
    gateway_port = None
    if gateway:
        from raftq.cli.servers.gateway import require_extra  # noqa: PLC0415 - a cluster alone needs no gateway.

        require_extra()
        gateway_port = {7400: GATEWAY_PORT, 0: 0}.get(port, port + 300)
    if secure:
        # Without the extra, fail before writing a password that would secure the next start.
        import_module("raftq.base.env.tls.certificates")
    password = local_admin_password(data, create=secure)
    processes = Processes(nodes, data=data, port=port, tls=secure, admin_password=password, erase_within=erase_within)
    raise typer.Exit(loop.run(_run(processes, gateway_port, as_json=as_json)))


async def _run(processes: Processes, gateway_port: int | None, *, as_json: bool) -> int:
    stop = asyncio.Event()
    with stop_on_signal(stop.set, seconds=_SHUTDOWN_SECONDS):
        return await _run_until(stop, processes, gateway_port, as_json=as_json)


async def _run_until(stop: asyncio.Event, processes: Processes, gateway_port: int | None, *, as_json: bool) -> int:
    starting = asyncio.ensure_future(processes.start(patience=_MAJORITY_SECONDS))
    stopping = asyncio.ensure_future(stop.wait())
    reporting = asyncio.ensure_future(_report_unready(processes))
    await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
    await cancel_all([reporting])
    if not starting.done():
        await cancel_all([starting])
        return 0
    starting.result()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(processes.stop)
        endpoint = None
        if gateway_port is not None:
            opening = asyncio.ensure_future(stack.enter_async_context(_gateway(processes, gateway_port)))
            await asyncio.wait({opening, stopping}, return_when=asyncio.FIRST_COMPLETED)
            if opening.cancel():
                await asyncio.gather(opening, return_exceptions=True)
                return 0
            endpoint = opening.result()
        _print_endpoints(processes, endpoint, as_json=as_json)
        gone = await _watch(processes, stopping)
        if not as_json and stop.is_set():
            print_note("stopping")
    return 1 if gone else 0


def _gateway(processes: Processes, port: int) -> AbstractAsyncContextManager[str]:
    from raftq.gateway.server import serving  # noqa: PLC0415
    from raftq.gateway.settings import Settings, read_key_file  # noqa: PLC0415

    ca = processes.tls_ca
    cert, key = (ca and ca.with_name(name) for name in ("node.pem", "node.key"))
    options = {"tls_ca": ca, "timeout": DEFAULT_TIMEOUT}
    return serving(
        Settings(
            url=processes.url,
            client_options=options,
            port=port,
            tls_cert=cert,
            tls_key=key,
            encryption_keys=read_key_file(local_key_file(processes.data)),
            encrypt_by_default=False,
        )
    )


async def _watch(processes: Processes, stopping: asyncio.Future[Any]) -> list[str]:
    """Report nodes that exit, until `stopping` is done or none is left. Returns their names."""
    gone: list[str] = []
    while not stopping.done():
        await asyncio.wait({stopping}, timeout=_POLL_SECONDS)
        for name in processes.names:
            if name not in gone and not processes.is_running(name):
                gone.append(name)
                print_error("NodeFailed", processes.last_words(name))
        if len(gone) == len(processes.names):
            print_note("all nodes have stopped")
            break
    return gone


async def _report_unready(processes: Processes) -> None:
    """Report each node that is not ready, with advice, whenever its reasons change."""
    reported: dict[str, list[str]] = {}
    while True:
        await asyncio.sleep(_REPORT_SECONDS)
        for name in processes.names:
            if not processes.is_running(name):
                continue
            reasons = await processes.not_ready(name)
            if reasons and reported.get(name) != reasons:
                reported[name] = reasons
                print_note(f"{name} is not ready: {'; '.join(reasons)}. {_advice(processes, name)}")


def _advice(processes: Processes, name: str) -> str:
    if any(processes.directory(name).glob("group-*")):
        return f"Startup is slow with a long log; for details see {processes.log_path(name)}"
    if not any(any(processes.directory(each).glob("group-*")) for each in processes.names):
        return f"The first startup is slow on a busy machine; for details see {processes.log_path(name)}"
    return (
        "If its data is lost, wait until the other nodes are ready and run: "
        f"{raftq_command('cluster replace', name)}. For details see {processes.log_path(name)}"
    )


def _print_endpoints(processes: Processes, gateway: str | None, *, as_json: bool) -> None:
    if as_json:
        rows = [
            {
                "name": name,
                "process": processes.process_id(name),
                "data": str(processes.directory(name)),
                "log": str(processes.log_path(name)),
                **processes.addresses[name]._asdict(),
            }
            for name in processes.names
        ]
        extra = {"tls_ca": str(processes.tls_ca)} if processes.tls_ca else {}
        extra |= {"gateway": gateway} if gateway else {}
        print_json({"url": processes.url, "data": str(processes.data), "nodes": rows, **extra})
        return
    print_text(processes.url)
    if processes.tls_ca:
        ca = quoted(str(processes.tls_ca))
        print_text(f"export RAFTQ_URL={processes.url} RAFTQ_TLS_CA={ca}")
    if gateway:
        print_text(gateway)
        print_note(f"the dashboard is at {gateway}/ui")
    ids = ", ".join(f"{name} {processes.process_id(name)}" for name in processes.names)
    print_note(f"process ids: {ids}")
    print_note(f"data and logs are in {processes.data}; Ctrl-C stops the cluster")
