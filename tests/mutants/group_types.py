"""Planted bugs in the coordination of share groups and streams groups."""

from mutant import Mutant

SOURCES = "coordinators/groups/src"
SHARES = ("millrace_groups", "shares::random_histories")
STREAMS = ("millrace_groups", "streams_groups::random_histories")

MUTANTS = [
    Mutant("overtaking-deletion", "a deletion overtakes an initialization", f"{SOURCES}/share/state.rs",
           "|share| share.stored.members.is_empty()", "|share| !@ && share.stored.members.is_empty()", test=SHARES),
    Mutant("forgotten-state", "a deletion skips partly initialized topics", f"{SOURCES}/share/state.rs",
           "self.initializing.keys()", "self.initializing.keys().filter(|_| !@)", test=SHARES),
    Mutant("task-twice-in-process", "two threads of a process hold one task", f"{SOURCES}/streams/tasks.rs",
           "is_same_process ||", "is_same_process && !@ ||", test=STREAMS),
    Mutant("lost-tasks", "an assignment is not repeated after a lost response", f"{SOURCES}/streams/heartbeat.rs",
           "|| owned.is_some_and(differs)", "|| !@ && owned.is_some_and(differs)", test=STREAMS),
]
