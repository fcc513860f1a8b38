"""One planted bug for each rule that keeps a change of a compressed segment safe."""

from mutant import Mutant

COMPRESS, CHANGES = "engine/blocks/src/compress.rs", "engine/blocks/src/changes.rs"
POWER = ("--power", "--compressed")

MUTANTS = [
    Mutant("blocks-unsynced", "a compressed file is not synced", COMPRESS,
           "io.sync(&target).await?;", "if !@ { io.sync(&target).await?; }", kind=POWER),
    Mutant("blocks-unverified", "a compressed file is not read back", COMPRESS,
           "self.verify(io, &source, &target, &table).await?;",
           "if !@ { self.verify(io, &source, &target, &table).await?; }", kind=POWER),
    Mutant("blocks-unnamed", "a segment is removed before its replacement has a durable name", CHANGES,
           "sync_parent(io, &path).await?;", "if !@ { sync_parent(io, &path).await?; }", kind=POWER),
    Mutant("restore-unsynced", "a restored segment is not synced", CHANGES,
           "io.sync(target).await", "if @ { Ok(()) } else { io.sync(target).await }",
           test=("sim", "truncation_into_a_compressed_segment")),
]
