"""Run by the last release: merges the parts of queue q by publishing again, and stops at the phase given."""

import sys
from contextlib import suppress

import raftq


def main(url, phase):
    def progress(text, *_):
        if text.endswith(phase):
            raise InterruptedError

    with raftq.FederatedClient(url) as client, suppress(InterruptedError):
        print(client.move_queue("q", "west", source="east", progress=progress).is_exact)


if __name__ == "__main__":
    main(*sys.argv[1:])
