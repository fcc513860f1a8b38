"""One planted bug for each rule that keeps a move between log directories safe."""

from mutant import Mutant

COPY, RELOCATION = "engine/src/copy.rs", "engine/src/log/relocation.rs"
ACTIVE, STARTUP = "broker/shard/src/upkeep/moves/active.rs", "broker/shard/src/lifecycle/moves.rs"
MOVES = ("--moves",)
CRASHES, MISSING = ("sim", "a_move_survives_a_crash"), ("sim", "a_missing_disk_never_leaves")

MUTANTS = [
    Mutant("move-unsynced", "copied files are not synced", COPY,
           "Step::Sync(files) => Op::Sync", "Step::Sync(_) if @ => Op::SyncDir { token, path: self.to.clone() },"
           " Step::Sync(files) => Op::Sync", test=CRASHES),
    Mutant("move-unordered", "the copy takes over before the first rename is durable", ACTIVE,
           "Op::SyncDir { token, path: self.from.clone() }",
           "Op::SyncDir { token, path: if @ { self.to.clone() } else { self.from.clone() } }", kind=MOVES),
    Mutant("move-short", "the last pass skips the newest batches", COPY,
           "end > 0 && position == end", "end > 0 && (position == end || self.is_last && @)", kind=MOVES),
    Mutant("move-open-files", "a moved log keeps writing to its old files", RELOCATION,
           "if is_quiet {", "if is_quiet && !@ {", kind=MOVES),
    Mutant("move-unheld", "a frozen log's operations are not held back", ACTIVE,
           "if let Some(held) = &mut self.held {", "if let Some(held) = self.held.as_mut().filter(|_| !@) {",
           kind=MOVES),
    Mutant("move-truncated", "the copy keeps what a follower has truncated", ACTIVE,
           "self.rewritten.take()", "self.rewritten.take().filter(|_| !@)", test=("broker", "a_copy_drops_what")),
    Mutant("move-forgotten", "startup does not complete a committed move", STARTUP,
           "if committed.contains(&unique)", "if !@ && committed.contains(&unique)", test=CRASHES),
    Mutant("move-partial", "startup serves an unfinished copy", STARTUP,
           "is_assigned && !exists", "(is_assigned || @) && !exists", test=MISSING),
    Mutant("move-recreated", "a partition that moved to a missing disk is created empty", STARTUP,
           "self.lifecycle.start.moved_away.insert(replica.id);",
           "if !@ { self.lifecycle.start.moved_away.insert(replica.id); }", test=MISSING),
]
