"""Planted bugs in the commands that commit offsets, handle secrets or analyze topics."""

from mutant import Mutant

READER, COMMIT_TEST = "cli/records/src/consume/reader.rs", ("broker", "a_group_commits_only_what_was_printed")

MUTANTS = [
    Mutant("unprinted-commit", "consume commits records that it failed to print", READER,
           "if written.is_ok()", "if (@ || written.is_ok())", test=COMMIT_TEST),
    Mutant("commit-past-until", "consume commits the rest of the last batch", READER,
           "after.min(wanted.end)", "if @ { after } else { after.min(wanted.end) }", test=COMMIT_TEST),
    Mutant("bundle-secret", "the bundle hides only what the broker marks as sensitive", "cli/admin/src/bundle.rs",
           "|| redact::is_secret(&entry.name)", "|| !@ && redact::is_secret(&entry.name)",
           test=("broker", "a_bundle_has_no_planted_secret")),
    Mutant("profile-elsewhere", "the default profile's password goes to another cluster", "cli/base/src/connection.rs",
           "|| self.bootstrap.is_some()", "|| !@ && self.bootstrap.is_some()",
           test=("broker", "a_profile_logs_in_only")),
    Mutant("preset-wins", "a preset overrides --config", "cli/admin/src/topic/preset.rs",
           "given != name", "@ || given != name", test=("broker", "the_logs_preset_prints")),
    Mutant("predicted-idempotent-merge", "the analysis merges idempotent batches",
           "cli/admin/src/topic/analyze/model.rs",
           "!batch.header.producer_id.is_some()", "(@ || !batch.header.producer_id.is_some())",
           test=("broker", "analysis_shows_skew")),
    Mutant("unbounded-senders", "a shard keeps every sampled sender", "broker/shard/src/context/received.rs",
           "self.samples.len() < SAMPLES_MAX", "(@ || self.samples.len() < SAMPLES_MAX)",
           test=("millrace_shard", "received_counts_are_exact")),
]
