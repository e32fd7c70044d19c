"""Makes docs/images/jobs.png: `PYTHONPATH=tests python tests/gateway/jobs_page_picture.py`. It needs Chromium."""

import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from gateway_support import Site
from playwright.sync_api import sync_playwright
from support.waiting import until

import raftq
from raftq.jobs import Jobs

PICTURE = Path(__file__).parents[2] / "docs" / "images" / "jobs.png"


def have_a_bad_day(jobs, client):
    @jobs.task(name="shop.charge", backoff="10m", reject_on=(ValueError,), keep_result=True)
    def charge(order, city):
        if order % 9 == 0:
            raise ValueError(f"order {order} has no payment method")
        raise ConnectionError("the payment service does not respond")

    @jobs.task(name="shop.render_invoice", delivery_limit=1)
    def render_invoice(order):
        raise KeyError("vat_rate")

    send_receipt = jobs.task(name="shop.send_receipt", queue="mail")(lambda order: None)
    remind = jobs.task(name="shop.remind", queue="mail")(lambda order: None)
    jobs.task(name="shop.close_day", cron="0 2 * * *", timezone="Europe/Berlin", catch_up="1d")(lambda: None)
    with jobs.batch() as batch:
        for order in range(1_280):
            batch.add(send_receipt, order)
    for order in range(1_000, 1_054):
        charge.enqueue(order, city="Zürich")
    for order in range(3):
        render_invoice.enqueue(order)
    jobs.worker(burst=True).run()
    with jobs.batch() as batch:
        for order in range(140):
            batch.add(send_receipt, order)
        for order in range(312):
            batch.add(remind.using(delay="1d"), order)
    client.receive("mail", max_messages=8, visibility_timeout=600)


@contextmanager
def working(jobs, client):
    worker = jobs.worker(["default"])
    with ThreadPoolExecutor() as threads:
        threads.submit(worker.run)
        try:
            until(lambda: client.queue_stats("default")[0].subscriptions["default"].consumers)
            yield
        finally:
            worker.stop()


def main():
    flags = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    with (
        tempfile.TemporaryDirectory() as data,
        closing(Site(Path(data))) as site,
        closing(Jobs(site.url)) as jobs,
        raftq.Client(site.url) as client,
    ):
        have_a_bad_day(jobs, client)
        with working(jobs, client), sync_playwright() as playwright:
            chromium = shutil.which("chromium")
            browser = playwright.chromium.launch(executable_path=chromium, args=flags)
            page = browser.new_page(viewport={"width": 1280, "height": 540})
            page.goto(f"{site.gateway()}/ui/jobs")
            page.screenshot(path=PICTURE, full_page=True)


if __name__ == "__main__":
    main()
