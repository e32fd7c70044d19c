"""A service that exports reports in the background, and shows a status page for each.

    raftq dev &
    export RAFTQ_URL=raftq://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402
    raftq worker --app examples/fastapi_jobs.py:jobs --concurrency 8 &
    uvicorn --app-dir examples fastapi_jobs:app

Then open http://127.0.0.1:8000. Kill the worker or a node during an export, and it still finishes.
"""

import asyncio
from html import escape
from typing import Annotated

from fastapi import FastAPI, Query, Request
from fastapi.responses import HTMLResponse, RedirectResponse

import raftq
from raftq.jobs import JobFailed, JobNotFound, Jobs

jobs = Jobs(queue_prefix="reports.", timeout=10)
app = FastAPI()

WAITING = {"delayed": "Waiting for a retry", "ready": "Waiting", "in_flight": "Running"}


@jobs.task(keep_result=True, reject_on=ValueError, max_handling_time="5m")
async def export(rows: int) -> str:
    if rows < 1:
        raise ValueError("an export needs at least one row")
    await asyncio.sleep(rows / 1_000)
    return f"{rows} rows"


def page(body: str, *, status: int = 200, refreshes: bool = False) -> HTMLResponse:
    headers = {"Refresh": "1"} if refreshes else {}
    return HTMLResponse(f"<!doctype html><title>Exports</title>{body}", status, headers)


def button(label: str, action: str) -> str:
    return f'<form method="post" action="{escape(action)}"><button>{label}</button></form>'


@app.get("/")
def home() -> HTMLResponse:
    return page(button("Export 5,000 rows", "/exports?rows=5000"))


@app.post("/exports")
async def start_export(rows: Annotated[int, Query(le=100_000)]) -> RedirectResponse:
    job = await export.aenqueue(rows)
    return RedirectResponse(f"/exports/{job.id}", 303)


@app.get("/exports/{job_id}")
async def show_export(job_id: str) -> HTMLResponse:
    job = await jobs.aget(job_id)
    status = await job.astatus()
    if status.state in WAITING:
        cancel = (
            "" if status.state == "in_flight" else button("Cancel", f"/exports/{job.id}/cancel")
        )
        return page(f"<p>{WAITING[status.state]}</p>{cancel}", refreshes=True)
    try:
        return page(f"<p>Done: {escape(await job.aresult(timeout=10))}</p>")
    except JobFailed as failure:
        return page(f"<p>Failed: {escape(failure.error or failure.reason)}</p>")


@app.post("/exports/{job_id}/cancel")
async def cancel_export(job_id: str) -> RedirectResponse:
    job = await jobs.aget(job_id)
    await job.acancel()
    return RedirectResponse(f"/exports/{job.id}", 303)


@app.exception_handler(JobNotFound)
def no_such_export(_request: Request, _error: JobNotFound) -> HTMLResponse:
    return page("<p>There is no such export, or it is older than a day.</p>", status=404)


@app.exception_handler(raftq.RaftqError)
def unavailable(_request: Request, _error: raftq.RaftqError) -> HTMLResponse:
    return page("<p>Exports are unavailable. Try again in a moment.</p>", status=503)
