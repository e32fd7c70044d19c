"""The memory of real processes with default options levels off under the mix of `bench.plateau`."""

import json
import subprocess
import sys

import pytest

from bench.plateau.account import GARBAGE
from bench.plateau.run import Sample
from bench.regressions import ROOT
from raftq.base.limits import CACHED_LOG_BYTES, KIB, MIB

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

LOG_CACHE = "RaftLog._window"


def samples_by_process(options):
    command = [sys.executable, "-m", "bench.plateau.run", "--json", *options.split()]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    samples = [Sample(**json.loads(line)) for line in output.splitlines()]
    names = ("n1", "gateway", "worker")
    return {name: [each for each in samples if each.process == name] for name in names}


@pytest.mark.timeout(600)
def test_the_mix_leaves_no_garbage_in_a_node():
    first, last = samples_by_process("--hours 0 --thinned-days 1")["n1"]
    assert last.hours >= 24
    assert last.structures[LOG_CACHE] > first.structures[LOG_CACHE]
    assert last.structures[GARBAGE] - first.structures[GARBAGE] < 100 * KIB


@pytest.mark.soak
@pytest.mark.timeout(3_600)
def test_memory_is_level_from_the_second_week_to_the_fourth():
    found = samples_by_process("--hours 0 --thinned-days 28 --sample-every 14")
    for process, weeks in found.items():
        early, late = weeks[2], weeks[4]
        grown = {
            name: size
            for name, size in late.structures.items()
            if name != LOG_CACHE and size - early.structures.get(name, 0) > 128 * KIB
        }
        assert grown == {}, process
        assert late.structures.get(LOG_CACHE, 0) <= CACHED_LOG_BYTES
        assert late.resident - early.resident < 4 * MIB, process
