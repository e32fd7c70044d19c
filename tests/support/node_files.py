"""The files of simulated nodes, and what their replay finds."""


def written(world, directory):
    """The files of all nodes, as an auditor gets them."""
    for name in world.names:
        disk = world.machines[name].disk
        for path in disk.paths():
            copy = directory / name / path
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(disk.contents(path))
    return directory


def whats(events):
    return [event.what for event in events]
