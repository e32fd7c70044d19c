"""Makes docs/images/analyze.png: `PYTHONPATH=tests python tests/spark/spark_report_picture.py`. It needs Chromium."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from PIL import Image
from spark_workload import Shop

from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.html_report import render_html

PICTURE = Path(__file__).parents[2] / "docs" / "images" / "analyze.png"
WIDTH = 1200
HEIGHT = 1385


def screenshot(page, picture, *, width=WIDTH, height=HEIGHT):
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if browser is None:
        sys.exit("put chromium or google-chrome on the PATH")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        command = [
            browser,
            *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
            *("--disable-background-networking", "--disable-component-update", "--hide-scrollbars"),
            # Chromium does not start as root with its sandbox.
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
            f"--user-data-dir={profile}",
            f"--window-size={width},{height}",
            f"--screenshot={picture}",
            page.as_uri(),
        ]
        subprocess.run(command, check=True, capture_output=True)
    with Image.open(picture) as image:
        small = image.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE)
    small.save(picture, optimize=True)


def main():
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        data = Path("raftq-data")
        Shop(seconds=900, rate=1).record(data)
        page = Path(scratch) / "report.html"
        page.write_text(render_html(analyze(data, master="local[1]")), "utf-8")
        screenshot(page, PICTURE)


if __name__ == "__main__":
    main()
