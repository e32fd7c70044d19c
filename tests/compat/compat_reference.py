"""Prints the public surface of the importable raftq as JSON, in the form of `compat_surface.py`.

It adds every name in the API reference, the routes and SQS operations of the gateway, the columns of
Spark tables, and what `compat_outputs.py` sees on a running cluster. `surface-*.json` is this
script's output under the last release.
"""

import inspect
import json
import logging
import pkgutil
import runpy
import tempfile
import typing
from argparse import ArgumentParser
from pathlib import Path

import compat_outputs
from compat_surface import describe, surface

import raftq
from raftq.gateway.app import create_app
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.endpoint import OPERATIONS
from raftq.jobs.calls.format import Call

REPORTS = {
    "raftq.spark.analysis.report.AnalysisReport": "raftq.spark.analysis.analysis_report.AnalysisReport",
    "raftq.spark.pipeline.export.ExportReport": "raftq.spark.pipeline.export.ExportReport",
    "raftq.spark.pipeline.export.QueueExport": "raftq.spark.pipeline.export.QueueExport",
    "raftq.spark.pipeline.measurements.ReplayReport": "raftq.spark.pipeline.replay_report.ReplayReport",
    "raftq.spark.pipeline.mirror_audit.MirrorReport": "raftq.spark.pipeline.mirror_audit.MirrorReport",
    "raftq.spark.report.AuditReport": "raftq.spark.audit_report.AuditReport",
}
"""What the Spark jobs return, and their commands print with --json: by its name in a surface, the class's path."""


def _reference(*, spark):
    """The objects that the API reference lists, with the members that it shows."""
    hook = runpy.run_path(str(Path(raftq.__file__).parents[1] / "tools" / "api_reference.py"))
    paths = [path for section in hook["sections"]().values() for path in section]
    for path in (*paths, *REPORTS):
        if path.startswith("raftq.spark") != spark:
            continue
        subject = pkgutil.resolve_name(REPORTS.get(path, path))
        found = dict(describe(path, subject, constructed=bool(hook["called_function"](subject))))
        if inspect.isclass(subject):
            shown = {f"{path}.{name}" for name, _ in hook["members"](subject)}
            found = {name: facts for name, facts in found.items() if name in {path, *shown}}
            hidden = [
                f".{name}"
                for name, member in inspect.getmembers(subject)
                if inspect.ismemberdescriptor(member)
                or (isinstance(member, property) and f"{path}.{name}" not in shown)
            ]
            fields = [f".{name}" for name in getattr(subject, "__match_args__", ())]
            found[path] = [*set(found[path]) - set(hidden), *fields]
            if typing.is_typeddict(subject):
                found[path] = [f"{name}=" for name in subject.__annotations__]
        yield from found.items()


def _gateway():
    routes = create_app(Settings(url="raftq://unused.invalid:1")).routes
    yield ("gateway routes", [f"{verb} {each.path}" for each in routes for verb in getattr(each, "methods", ["GET"])])
    for name, handler in OPERATIONS.items():
        request = typing.get_type_hints(handler)["request"]
        yield f"SQS {name}", request.__struct_encode_fields__


def _django():
    from raftq.contrib.django.management.commands.raftq_worker import Command

    parser = ArgumentParser()
    Command().add_arguments(parser)
    yield ("manage.py raftq_worker", [flag for each in parser._actions for flag in each.option_strings])
    yield "Django task message", Call.__struct_encode_fields__


def _tables():
    from raftq.spark import table_schemas
    from raftq.spark.pipeline import live

    yield "raftq.spark source", [field.simpleString() for field in live.SCHEMA]
    for table in table_schemas.TABLES:
        schema = table_schemas.schema_of(table, table_schemas.columns_of(table))
        yield f"raftq.spark table {table}", [field.simpleString() for field in schema]


def declared(*, spark):
    """What can be read from the code; with `spark`, the part of it that needs pyspark."""
    if spark:
        return {**dict(_reference(spark=True)), **dict(_tables())}
    described = surface().items()
    # Of `raftq.__all__`, the reference leaves out the errors and the blocking client's details.
    kinds = ("raftq ", "operation ", "raftq:Client", "raftq:FederatedClient")
    found = {name: facts for name, facts in described if name.startswith(kinds) or "is Exception" in facts}
    found.update(_django())
    return {**found, **dict(_reference(spark=False)), **dict(_gateway())}


if __name__ == "__main__":
    # Without a handler, the embedded nodes would log into the captured errors of a command.
    logging.basicConfig()
    with tempfile.TemporaryDirectory() as directory:
        observed = compat_outputs.observe(Path(directory))
    everything = declared(spark=False) | declared(spark=True) | observed
    rows = (f"{json.dumps(k)}: {json.dumps(sorted(set(v)))}" for k, v in sorted(everything.items()))
    print("{\n" + ",\n".join(rows) + "\n}")
