"""An application with one task. As a script, it runs a worker until its queue is empty."""

import logging
import sys

from raftq.jobs import Jobs


class Application:
    def __init__(self, url):
        self.jobs = Jobs(url)
        self.runs = []
        self.double = self.jobs.task(name="double", reject_on=ValueError)(self._double)

    def _double(self, number: int) -> int:
        self.runs.append(number)
        if number < 0:
            raise ValueError("negative")
        return number * 2


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, stream=sys.stdout)
    app = Application(sys.argv[1])
    app.jobs.worker(burst=True).run()
    app.jobs.close()
    print(app.runs)
