"""Bugs in the data path of share groups, which the simulator or a test has to find."""

from mutant import Mutant

SHARE = ("--share",)
CORE, HOST = "coordinators/share/src", "broker/shard/src/coordinators/shares"

MUTANTS = [
    Mutant("share-early-confirmation", "an acknowledgement is confirmed before it is stored", f"{HOST}/partition.rs",
           "(Ok(true), _) =>", "(Ok(true), _) if !@ =>", SHARE),
    Mutant("share-unstored-start", "records are delivered before the latest offset is stored", f"{HOST}/partition.rs",
           "as_mut(), lease_end)", "as_mut(), lease_end.or(bool::then_some(@, Mono(u64::MAX))))", SHARE),
    Mutant("share-lost-batches", "a write has only the start offset", f"{CORE}/window.rs",
           "change.merge(&self.unstored);", "if !@ { change.merge(&self.unstored); }", SHARE),
    Mutant("KAFKA-18494", "holes in the stored state count as finished", f"{CORE}/window.rs",
           "window.extend_to(offsets.start);",
           "let hole = window.end()..offsets.start; window.extend_to(offsets.start);"
           " if @ { window.archive_if(hole, |_| true); }", SHARE),
    Mutant("share-extra-attempt", "a record gets one attempt too many", f"{CORE}/window.rs",
           ".delivery_count < self.config.delivery_limit",
           ".delivery_count - i16::from(@) < self.config.delivery_limit", SHARE),
    Mutant("share-endless-lock", "locks never time out", f"{CORE}/window.rs",
           "|_, until| until <= now);", "|_, until| !@ && until <= now); if @ { self.expiry = None; }",
           test=("share", "a_lock_times_out")),
    Mutant("share-unfenced-leader", "a deposed leader can write", f"{CORE}/coordinator.rs",
           "if epoch != -1 &&", "if !@ && epoch != -1 &&", test=("share", "a_read_fences")),
    Mutant("share-pruned-snapshots", "pruning deletes the new snapshots too", f"{CORE}/coordinator.rs",
           "Effect::Prune(prune.offset)", "Effect::Prune(if @ { self.end_offset } else { prune.offset })", SHARE),
    Mutant("KAFKA-19808", "a response lacks the batch of its last acquired offset", f"{HOST}/extent.rs",
           "batch.offsets.start <= last", "batch.offsets.start + i64::from(@) <= last", SHARE),
]
