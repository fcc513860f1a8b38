"""Memory limits for the processes that a suite starts, with cgroup v1 or v2."""

from pathlib import Path

ROOT = Path("/sys/fs/cgroup")


def own_cgroup():
    """Returns the directory of this process's memory cgroup."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mount = ROOT / "memory" if "memory" in paths else ROOT
    directory = mount / paths.get("memory", paths.get("", "")).lstrip("/")
    # A container without a cgroup namespace sees the host's path, but has its own cgroup mounted.
    return directory if directory.exists() else mount


class MemoryCgroup:
    """A child of this process's cgroup, without swap. The constructor raises OSError if it cannot create one."""

    def __init__(self, name, limit_bytes):
        parent = own_cgroup()
        self.directory = parent / name
        if (parent / "memory.limit_in_bytes").exists():
            limit_file = self.directory / "memory.limit_in_bytes"
            swap_file = self.directory / "memory.swappiness"
        else:
            limit_file = self.directory / "memory.max"
            swap_file = self.directory / "memory.swap.max"
            # Under v2, the kernel allows this only for the root and for a cgroup without processes.
            with open(parent / "cgroup.subtree_control", "r+") as controllers:
                controllers.write("+memory")

        self.directory.mkdir()
        try:
            limit_file.write_text(str(limit_bytes))
            if swap_file.exists():
                swap_file.write_text("0")
        except OSError:
            self.remove()
            raise

    def wrapper(self):
        """Returns the prefix that makes a command run in this cgroup."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.directory / "cgroup.procs")]

    def remove(self):
        self.directory.rmdir()
