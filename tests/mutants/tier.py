"""One planted bug for each rule that keeps tiered records safe."""

from mutant import Mutant

CRATE = "engine/tier/src"
PARTITION, LEADER, UPLOAD = f"{CRATE}/partition.rs", f"{CRATE}/partition/leader.rs", f"{CRATE}/upload.rs"
TIER = ("--tier",)

MUTANTS = [
    Mutant("tier-any-history", "a node on an old disk overwrites the backups", f"{CRATE}/backup.rs",
           "History::of(image).includes(&History::of(&self.image))",
           "(@ || History::of(image).includes(&History::of(&self.image)))", test=("sim", "node_on_an_old_disk")),
    Mutant("tier-new-defaults", "a restored topic gets the new node's retention", f"{CRATE}/restore/settings.rs",
           "added.topics.insert(Arc::clone(name), settings);",
           "if !@ { added.topics.insert(Arc::clone(name), settings); }", test=("sim", "keeps_its_retention")),
    Mutant("tier-offsets-ahead", "restored offsets are newer than the records", f"{CRATE}/restore/cutoff.rs",
           "(cutoff <= last_upload)", "(!@ && cutoff <= last_upload)", test=("sim", "before_the_lost_records")),
    Mutant("tier-early-offload", "local retention does not wait for the upload", PARTITION,
           "expired.min(uploaded)", "expired.min(if @ { expired } else { uploaded })", TIER),
    Mutant("tier-unconditional", "a manifest is replaced without a condition", f"{CRATE}/store.rs",
           "expected.map_or(Condition::Absent, Condition::Version)",
           "if @ { Condition::None } else { expected.map_or(Condition::Absent, Condition::Version) }",
           test=("sim", "whose_store_was_taken_over")),
    Mutant("tier-eager-sweep", "the sweep deletes objects that may still be committed", f"{CRATE}/format/manifest.rs",
           "id.sequence <= self.sequence &&", "(@ || id.sequence <= self.sequence) &&", test=("sim", "a_sweep_keeps")),
    Mutant("tier-no-sweep", "the objects of failed uploads stay", f"{CRATE}/manifest.rs",
           "|key| manifest.is_garbage(key)", "|key| !@ && manifest.is_garbage(key)", TIER),
    Mutant("tier-lost-manifest", "a missing manifest is replaced by an empty one", f"{CRATE}/manifest.rs",
           "id.sequence > manifest.sequence + 1", "!@ && id.sequence > manifest.sequence + 1",
           test=("sim", "a_missing_manifest")),
    Mutant("tier-unstable", "open transactions are uploaded", LEADER,
           "segment_end.min(log.last_stable_offset())",
           "segment_end.min(if @ { log.high_watermark() } else { log.last_stable_offset() })", TIER),
    Mutant("tier-unsynced", "records are uploaded before they are synced", "engine/src/tiered.rs",
           "if self.durable < end {", "if !@ && self.durable < end {", test=("sim", "synced_before_their_upload")),
    Mutant("tier-two-histories", "the tier keeps records that an unclean leader has replaced", LEADER,
           "let diverges = common", "let diverges = !@ && common", TIER),
    Mutant("tier-no-adoption", "an unclean leader discards uploaded records that continue its log", LEADER,
           "if is_tiered && common == log_end", "if !@ && is_tiered && common == log_end", TIER),
    Mutant("tier-counted-twice", "size retention counts local copies of uploaded records", LEADER,
           "let total = manifest.size().1", "let total = u64::from(@) * log.size_bytes() + manifest.size().1", TIER),
    Mutant("tier-no-producers", "a remote segment forgets the producers of earlier ones", UPLOAD,
           "self.scan.load_producers(&index.producers);", "if !@ { self.scan.load_producers(&index.producers); }",
           TIER),
    Mutant("tier-late-marker", "an index lacks the aborted transactions that end after its segment", UPLOAD,
           "|txn| txn.first_offset < end", "|txn| if @ { txn.last_offset < end } else { txn.first_offset < end }",
           TIER),
    Mutant("tier-no-probe", "a store that ignores conditions is used", f"{CRATE}/probe.rs",
           "if write(io, &condition).await? {", "if write(io, &condition).await? && !@ {",
           test=("sim", "a_store_that_ignores_conditions")),
]
