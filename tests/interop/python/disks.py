"""Filesystems in files, for scripts that fill them, hold them up and cut their power. Needs root.

A power loss is ext4's own: the filesystem is shut down without writing what it holds in memory.
"""

import contextlib
import fcntl
import os
import struct
import subprocess
import time

# linux/ext4.h: EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH.
SHUTDOWN, NO_FLUSH = 0x8004587D, 2


class Disk:
    """A filesystem in a file."""

    def __init__(self, it, size, within=None, xfs=False):
        folder = within.path if within else it.folder
        self.file, self.path = f"{folder}/disk", f"{folder}/mounted"
        # Otherwise an append would log its modification time, and wait for a journal commit on the frozen disk.
        self.options = "loop,lazytime" if within else "loop"
        os.mkdir(self.path)
        command = ["mkfs.ext4", "-q", "-m0", self.file, size]
        if xfs:
            command = ["mkfs.xfs", "-q", "-m", "reflink=1", "-l", "size=64m", "-d", f"file,name={self.file},size={size}"]
        subprocess.run(command, check=True, capture_output=True)

    def __enter__(self):
        subprocess.run(["mount", "-o", self.options, self.file, self.path], check=True)
        return self

    def __exit__(self, *_):
        subprocess.run(["umount", "-l", self.path], check=True)

    @contextlib.contextmanager
    def frozen(self):
        """A disk within this one takes writes into the page cache meanwhile, and ends no sync."""
        subprocess.run(["fsfreeze", "--freeze", self.path], check=True)
        try:
            yield
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", self.path], check=True)

    def fail(self):
        """Every call on it ends in an I/O error from now on."""
        folder = os.open(self.path, os.O_RDONLY)
        fcntl.ioctl(folder, SHUTDOWN, struct.pack("I", NO_FLUSH))
        os.close(folder)

    def lose_power(self, *nodes):
        self.fail()
        for node in nodes:
            node.kill()
        # The kernel lets go of a ring's files some time after its process has ended.
        deadline = time.time() + 30
        while subprocess.run(["umount", self.path], capture_output=True).returncode != 0:
            assert time.time() < deadline, f"{self.path} stays busy"
            time.sleep(0.1)
        self.__enter__()
