"""Three copies of this service form a raftq cluster, and keep working when one is killed.

    export SEEDS=a=127.0.0.1,b=127.0.0.2,c=127.0.0.3
    NODE=a LISTEN=127.0.0.1:7400 uvicorn --app-dir examples fastapi_service:app --port 8001 &
    NODE=b LISTEN=127.0.0.2:7400 uvicorn --app-dir examples fastapi_service:app --port 8002 &
    NODE=c LISTEN=127.0.0.3:7400 uvicorn --app-dir examples fastapi_service:app --port 8003 &
    curl -d 'two coffees' localhost:8001/orders
    curl -X POST localhost:8002/orders/next

On separate machines, leave out LISTEN, and set RAFTQ_ADMIN_PASSWORD, RAFTQ_TLS_CA, RAFTQ_TLS_CERT and RAFTQ_TLS_KEY.
A copy may have several workers (`--workers 2`).
For more than three copies, see scaling_service.py.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

import raftq
from raftq.embedded import Node


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    name = os.environ["NODE"]
    async with Node(
        name,
        data=f"data/{name}",
        seeds=os.environ["SEEDS"],
        listen=os.environ.get("LISTEN", "0.0.0.0:7400"),
        tls_ca=os.environ.get("RAFTQ_TLS_CA"),
        tls_cert=os.environ.get("RAFTQ_TLS_CERT"),
        tls_key=os.environ.get("RAFTQ_TLS_KEY"),
        shared=True,  # One node for all workers of this service.
    ) as node:
        await node.ready(seconds=120)  # The first start needs all three services.
        async with node.client() as client:
            await client.create_queue("orders", exist_ok=True)
            app.state.node, app.state.client = node, client
            yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders")
async def place_order(request: Request) -> dict[str, int]:
    receipt = await app.state.client.send("orders", await request.body())
    return {"offset": receipt.offset}


@app.post("/orders/next")
async def take_order() -> dict[str, str | None]:
    for message in await app.state.client.receive("orders", wait=1):
        await message.ack()
        return {"order": message.body.decode(errors="replace")}
    return {"order": None}


@app.get("/ready")
def ready() -> JSONResponse:
    reasons = app.state.node.not_ready()
    return JSONResponse({"waiting_for": reasons}, 503 if reasons else 200)


@app.exception_handler(raftq.RaftqError)
def queue_error(_request: Request, error: raftq.RaftqError) -> JSONResponse:
    status = 503 if error.retriable else 400
    return JSONResponse({"error": str(error), "outcome": error.outcome}, status)
