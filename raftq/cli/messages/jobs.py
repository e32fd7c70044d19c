"""`raftq job`: the commands for jobs, which work without the application's code."""

from raftq.cli.framework.declared import App
from raftq.cli.messages import job_changes, job_run, job_views

app = App(help="Show, list, run, retry and cancel the jobs of raftq.jobs and Django.")
app.command()(job_views.show)
app.command("list")(job_views.list_jobs)
app.command()(job_run.run)
app.command()(job_changes.retry)
app.command()(job_changes.cancel)
