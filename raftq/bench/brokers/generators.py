"""Runs the vendors' load generators, for the workloads in which a Python client is the limit."""

import asyncio
import re
import subprocess
from collections.abc import Sequence
from statistics import median

from raftq.bench.brokers.peer import NotMeasured


async def reported_rate(command: Sequence[str], pattern: str) -> float:
    """Run a load generator and return its rate; `pattern` captures one from a line of output.

    Of periodic reports the first half is warm-up, and the median of the rest counts.

    Raises: NotMeasured if it fails or reports no rate.
    """
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        output = (await process.communicate())[0].decode(errors="replace")
    except BaseException:
        process.kill()
        raise
    rates = [float(rate.replace(",", "")) for rate in re.findall(pattern, output, re.MULTILINE)]
    if process.returncode or not rates:
        raise NotMeasured(f"its load generator reported no rate: {output.strip()[-200:]!r}")
    return median(rates[len(rates) // 2 :])
