"""Planted bugs in the commands that commit offsets or handle secrets."""

from mutant import Mutant

READER, COMMIT_TEST = "cli/src/consume/reader.rs", ("broker", "a_group_commits_only_what_was_printed")

MUTANTS = [
    Mutant("unprinted-commit", "consume commits records that it failed to print", READER,
           "if written.is_ok()", "if (@ || written.is_ok())", test=COMMIT_TEST),
    Mutant("commit-past-until", "consume commits the rest of the last batch", READER,
           "after.min(wanted.end)", "if @ { after } else { after.min(wanted.end) }", test=COMMIT_TEST),
    Mutant("bundle-secret", "the bundle hides only what the broker marks as sensitive", "cli/src/bundle.rs",
           "|| redact::is_secret(&entry.name)", "|| !@ && redact::is_secret(&entry.name)",
           test=("broker", "a_bundle_has_no_planted_secret")),
    Mutant("profile-elsewhere", "the default profile's password goes to another cluster", "cli/src/connection.rs",
           "|| self.bootstrap.is_some()", "|| !@ && self.bootstrap.is_some()",
           test=("broker", "a_profile_logs_in_only")),
]
