"""`raftq job`: the commands for jobs, which work without the application's code."""

from raftq.cli.framework.declared import App
from raftq.cli.messages import job_abort, job_changes, job_list, job_run, job_schedules, job_show

app = App(help="Show, list, run, retry, cancel and abort the jobs of raftq.jobs and Django.")
app.command()(job_show.show)
app.command("list")(job_list.list_jobs)
app.command()(job_schedules.schedules)
app.command()(job_run.run)
app.command()(job_changes.retry)
app.command()(job_changes.cancel)
app.command()(job_abort.abort)
