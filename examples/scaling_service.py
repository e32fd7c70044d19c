"""A service that runs in any number of replicas. Those in SEEDS hold the queues, and the others are clients.

    export SEEDS=n1=127.0.0.1,n2=127.0.0.2,n3=127.0.0.3
    for n in 1 2 3 4; do
        export NODE=n$n DATA=data/n$n LISTEN=127.0.0.$n:7400
        uvicorn --app-dir examples scaling_service:app --port 800$n &
    done
    curl -d 'two coffees' localhost:8004/queues/orders
    curl -X POST localhost:8002/queues/orders/take

On separate machines, leave out LISTEN, and set RAFTQ_ADMIN_PASSWORD, RAFTQ_TLS_CA, RAFTQ_TLS_CERT and RAFTQ_TLS_KEY.
To begin with one replica, list only n1 in SEEDS.
"""

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

import raftq
from raftq.embedded import Node

NAME = os.environ["NODE"]
DATA = os.environ.get("DATA", "data")
LISTEN = os.environ.get("LISTEN", "0.0.0.0:7400")
SEEDS = os.environ["SEEDS"].split(",")
HOSTS = {name: peer.partition(":")[0] for name, peer in (seed.split("=") for seed in SEEDS)}
PORT = LISTEN.rpartition(":")[2]
PASSWORD = os.environ.get("RAFTQ_ADMIN_PASSWORD")
TLS = {f"tls_{file}": os.environ.get(f"RAFTQ_TLS_{file.upper()}") for file in ("ca", "cert", "key")}
LOGIN = {"user": "admin", "password": PASSWORD, "tls_ca": TLS["tls_ca"]} if PASSWORD else {}
URL = ("raftqs://" if TLS["tls_ca"] else "raftq://") + ",".join(f"{host}:{PORT}" for host in HOSTS.values())
QUEUES = ("orders", "invoices", "emails")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        node = None
        if NAME in HOSTS:
            node = Node(NAME, data=DATA, listen=LISTEN, seeds=SEEDS, shared=True, admin_password=PASSWORD, **TLS)
            await stack.enter_async_context(node)
            await node.ready(seconds=120)
        client = await stack.enter_async_context(raftq.AsyncClient(URL, **LOGIN))
        for queue in QUEUES:
            await client.create_queue(queue, exist_ok=True)
        app.state.node, app.state.client = node, client
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/queues/{queue}")
async def send(queue: str, request: Request) -> dict[str, int]:
    receipt = await app.state.client.send(queue, await request.body())
    return {"offset": receipt.offset}


@app.post("/queues/{queue}/take")
async def take(queue: str) -> list[str]:
    messages = await app.state.client.receive(queue, max_messages=100)
    for message in messages:
        await message.ack()
    return [message.body.decode(errors="replace") for message in messages]


@app.get("/ready")
def ready() -> JSONResponse:
    """For the load balancer, and for a rolling deploy."""
    reasons = app.state.node.not_ready() if app.state.node else []
    return JSONResponse({"waiting_for": reasons}, 503 if reasons else 200)


@app.get("/unavailable")
async def unavailable() -> JSONResponse:
    """For an alert. Taking a replica out of service would not bring these queues back."""
    if app.state.node is None:
        return JSONResponse({"error": "ask a replica in SEEDS"}, 404)
    return JSONResponse({"queues": await app.state.node.unavailable_queues()})


@app.exception_handler(raftq.RaftqError)
def queue_error(_request: Request, error: raftq.RaftqError) -> JSONResponse:
    status = 503 if error.retriable else 400
    return JSONResponse({"error": str(error), "outcome": error.outcome}, status)
