"""Describes public names, parameters and command-line flags. Each name maps to facts that callers can rely on."""

import dataclasses
import inspect
import typing

import typer.main

import raftq
from raftq.base.wire.operations import OPERATIONS
from raftq.cli.main import app

FACTORIES = ("producer", "consumer", "reader", "transaction")
PROTOCOLS = {f"__{a}{name}__" for a in ("", "a") for name in ("enter", "exit", "iter", "next")}
INTERNAL = {"batch_done", "ended", "settled", "settle_ack", "settle_nack", "settle_extend"}
"""Callbacks between the parts of the client."""


def parameters(function):
    facts = []
    for position, each in enumerate(inspect.signature(function).parameters.values()):
        if each.kind is each.VAR_KEYWORD:
            for options in typing.get_args(each.annotation):
                facts += [f"{name}=" for name in getattr(options, "__annotations__", ())]
        elif each.kind is each.VAR_POSITIONAL:
            facts.append("*")
        elif each.name != "self":
            facts.append(f"{each.name}=")
            if each.kind is not each.KEYWORD_ONLY:
                facts.append(f"{position}:{each.name}")
            if each.default is each.empty:
                facts.append(f"requires {each.name}")
    return facts


def describe(name, value, *, constructed):
    if not inspect.isclass(value):
        yield name, parameters(value) if callable(value) else []
        return
    facts = parameters(value) if constructed else []
    if issubclass(value, Exception) and hasattr(value, "code"):
        yield name, [f"code {value.code}", *(f"is {base.__name__}" for base in value.__mro__)]
        return
    facts += [f"{position}:{field}" for position, field in enumerate(getattr(value, "_fields", ()))]
    if dataclasses.is_dataclass(value):
        facts += [f".{field.name}" for field in dataclasses.fields(value)]
    for member, found in inspect.getmembers(value):
        if member in PROTOCOLS:
            facts.append(f".{member}")
        elif not member.startswith("_") and member not in INTERNAL:
            if inspect.isfunction(found):
                yield f"{name}.{member}", parameters(found)
            elif not callable(found):
                facts.append(f".{member}")
    yield name, facts


def commands(name, command):
    facts = []
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    for each in command.params:
        names = [f"argument {arguments.index(each)}"] if each in arguments else each.opts
        facts += [*names, *each.secondary_opts, *([f"${each.envvar}"] if each.envvar else [])]
        if each.required:
            facts.append(f"requires {names[0]}")
    yield name, facts
    for word, below in getattr(command, "commands", {}).items():
        yield from commands(f"{name} {word}", below)


def surface():
    found = dict(commands("raftq", typer.main.get_command(app)))
    for name in raftq.__all__:
        value = getattr(raftq, name)
        found.update(describe(f"raftq:{name}", value, constructed=name.endswith("Client")))
    for client in (raftq.AsyncClient, raftq.Client):
        for factory in FACTORIES:
            made = typing.get_type_hints(getattr(client, factory))["return"]
            name = f"raftq:{client.__name__}.{factory}()"
            found.update(describe(name, typing.get_origin(made) or made, constructed=False))
    for name, operation in OPERATIONS.items():
        required = [f"requires {key}" for key, field in operation.fields.items() if field.required]
        found[f"operation {name}"] = [*operation.fields, *required]
    return {name: sorted(set(facts)) for name, facts in sorted(found.items())}
