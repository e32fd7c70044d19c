"""A small shop. It charges orders, mails receipts and exports reports in the background.

    raftq dev --gateway &
    export RAFTQ_URL=raftq://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402
    raftq worker --app examples/fastapi_jobs.py --concurrency 8 &
    uvicorn --app-dir examples fastapi_jobs:app

Open http://127.0.0.1:8000, break the bank, and place some orders. Look for their jobs in the worker's
log, in `raftq job list shop.default`, and at http://127.0.0.1:9324/ui/jobs. Then mend the bank.

    down      Charges are retried, and succeed by themselves once it is up.
    locked    Charges die at once. Run `raftq job retry --queue shop.default` once it is up.

Start a long export, kill the worker and start it again: the export resumes. Then abort it.

The orders and the bank's state are in shop.sqlite3, or in the file that SHOP_DATABASE names.
"""

import asyncio
import logging
import os
import sqlite3
from contextlib import closing
from decimal import Decimal
from enum import StrEnum
from html import escape
from typing import Annotated, Any
from uuid import UUID, uuid4

from fastapi import FastAPI, Query, Request
from fastapi.responses import HTMLResponse, RedirectResponse

import raftq
from raftq.jobs import JobFailed, JobNotFound, Jobs, current

jobs = Jobs(queue_prefix="shop.", timeout=10)
app = FastAPI()
log = logging.getLogger("shop")

PRICE = Decimal("19.90")
ROWS_AT_ONCE = 100
WAITING = {"delayed": "Waiting for a retry", "ready": "Waiting", "in_flight": "Running"}
TABLES = """
    CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, customer TEXT, state TEXT);
    CREATE TABLE IF NOT EXISTS bank (id INTEGER PRIMARY KEY, state TEXT);
"""


def sql(statement: str, *values: object) -> list[Any]:
    path = os.environ.get("SHOP_DATABASE", "shop.sqlite3")
    with closing(sqlite3.connect(path, timeout=30)) as database, database:
        database.executescript(TABLES)
        return database.execute(statement, [str(each) for each in values]).fetchall()


# --- The bank, which stands for any service that can fail ------------------------------------


class Bank(StrEnum):
    """The states that the home page can put it in."""

    UP = "up"
    DOWN = "down"
    LOCKED = "locked"


def bank_state() -> Bank:
    rows = sql("SELECT state FROM bank")
    return Bank(rows[0][0]) if rows else Bank.UP


def debit(amount: Decimal, *, idempotency_key: UUID) -> None:
    match bank_state():
        case Bank.DOWN:
            raise ConnectionError("the bank does not answer")
        case Bank.LOCKED:
            raise PermissionError("the bank has locked the shop's account")
        case Bank.UP:
            log.info("debited %s for %s", amount, idempotency_key)


# --- Tasks, all on the queue `shop.default` --------------------------------------------------


@jobs.task
async def send_mail(customer: str, subject: str) -> None:
    log.info("mail to %r: %s", customer, subject)


@jobs.task
def mark_unpaid(order: UUID, amount: Decimal) -> None:
    # A retry of the dead job may have succeeded before this runs.
    sql("UPDATE orders SET state = 'unpaid' WHERE id = ? AND state = 'new'", order)
    log.warning("could not charge %s for %s", amount, order)


@jobs.task(keep_result=True, reject_on=PermissionError, on_failure=mark_unpaid)
def charge(order: UUID, amount: Decimal) -> Decimal:
    debit(amount, idempotency_key=order)  # A job can run twice.
    sql("UPDATE orders SET state = 'paid' WHERE id = ?", order)
    [(customer,)] = sql("SELECT customer FROM orders WHERE id = ?", order)
    send_mail.enqueue(customer, f"Your receipt for {amount}")
    return amount


@jobs.task(every="1m")
def count_orders() -> None:
    log.info("orders: %s", dict(sql("SELECT state, count(*) FROM orders GROUP BY state")))


@jobs.task(keep_result=True, reject_on=ValueError, max_handling_time="5m")
async def export(rows: int) -> str:
    if rows < 1:
        raise ValueError("an export needs at least one row")
    job = current()
    first = job.progress.cursor if job.progress else 0
    log.info("exporting from row %d", first)
    for start in range(first, rows, ROWS_AT_ONCE):
        stop = min(start + ROWS_AT_ONCE, rows)
        # After a crash, the last rows are written twice.
        await asyncio.sleep((stop - start) / 1_000)
        job.report(stop, of=rows, cursor=stop)
    return f"{rows} rows"


# --- Pages -----------------------------------------------------------------------------------


def page(body: str, *, status: int = 200, refreshes: bool = False) -> HTMLResponse:
    headers = {"Refresh": "1"} if refreshes else {}
    return HTMLResponse(f"<!doctype html><title>Shop</title><a href=/>Shop</a>{body}", status, headers)


def button(label: str, action: str) -> str:
    return f'<form method="post" action="{escape(action)}"><button>{label}</button></form>'


@app.get("/")
def home() -> HTMLResponse:
    orders = sql("SELECT id, state FROM orders ORDER BY rowid DESC LIMIT 20")
    parts = [
        button(f"Order for {PRICE}", "/orders"),
        button("Export 5,000 rows", "/exports?rows=5000"),
        button("Export 100,000 rows", "/exports?rows=100000"),
        f"<h2>The bank is {bank_state()}</h2>",
        *(button(f"Set it to {state}", f"/bank/{state}") for state in Bank),
        "<h2>Orders</h2>",
        *(f"<p>{order}: {state}</p>" for order, state in orders),
    ]
    return page("".join(parts))


@app.post("/bank/{state}")
def set_bank(state: Bank) -> RedirectResponse:
    sql("REPLACE INTO bank VALUES (1, ?)", state)
    return RedirectResponse("/", 303)


@app.post("/orders")
def place_order(customer: str = "customer@example.com") -> RedirectResponse:
    order = uuid4()
    with jobs.batch() as batch:  # It sends only if the order is stored.
        batch.add(charge, order, PRICE)
        batch.add(send_mail, customer, "Thank you for your order")
        sql("INSERT INTO orders VALUES (?, ?, 'new')", order, customer)
    return RedirectResponse(f"/jobs/{batch.jobs[0].id}", 303)


@app.post("/exports")
async def start_export(rows: Annotated[int, Query(le=100_000)]) -> RedirectResponse:
    job = await export.aenqueue(rows)
    return RedirectResponse(f"/jobs/{job.id}", 303)


@app.get("/jobs/{job_id}")
async def show_job(job_id: str) -> HTMLResponse:
    job = await jobs.aget(job_id)
    status = await job.astatus()
    if status.state in WAITING:
        body = f"<p>{WAITING[status.state]}</p>"
        if progress := await job.aprogress():
            bar = f"<progress value={progress.done} max={progress.of}></progress>"
            body += f"<p>{bar} {progress.done:,} of {progress.of:,} rows</p>"
        label = "Abort" if status.state == "in_flight" else "Cancel"
        return page(body + button(label, f"/jobs/{job.id}/cancel"), refreshes=True)
    try:
        return page(f"<p>Done: {escape(str(await job.aresult(timeout=10)))}</p>")
    except JobFailed as failure:
        return page(f"<p>Failed: {escape(failure.error or failure.reason)}</p>")


@app.post("/jobs/{job_id}/cancel")
async def cancel_job(job_id: str) -> RedirectResponse:
    job = await jobs.aget(job_id)
    await job.aabort()
    return RedirectResponse(f"/jobs/{job.id}", 303)


@app.exception_handler(JobNotFound)
def no_such_job(_request: Request, _error: JobNotFound) -> HTMLResponse:
    return page("<p>There is no such job, or it is older than a day.</p>", status=404)


@app.exception_handler(raftq.RaftqError)
def unavailable(_request: Request, _error: raftq.RaftqError) -> HTMLResponse:
    return page("<p>The shop is unavailable. Try again in a moment.</p>", status=503)
