//! Checks which offsets a group may lose: those that are deleted, that expire, or whose group or
//! topic is deleted.
//!
//! A deletion is modelled as a commit of no offset, and takes effect, if at all, between its
//! request and its end. A fetch that finds no offset cannot show which of several deletions it saw.
//! An offset may have expired if the wall clock can have reached its expiry time. It must then stay
//! absent across crashes and reloads. An offset does not expire while a member subscribes to its
//! topic.

use millrace_net::ErrorCode;

use super::{Commit, CommitStatus, Ledger, Mark, TopicPartition};
use crate::plan::MS;

impl Ledger {
    /// Records that the wall clock is `lead_ms` ahead of the simulated time.
    pub(in super::super) fn observe_wall_clock(&mut self, time: u64, lead_ms: i64) {
        if self.wall_clock_leads.last().is_none_or(|(_, previous_ms)| *previous_ms != lead_ms) {
            self.wall_clock_leads.push((time, lead_ms));
        }
    }

    /// Whether a committed offset may have expired by now. The broker applied the commit at some time
    /// between its request and its response, and retention starts no earlier.
    fn may_have_expired(&self, commit: &Commit, time: u64) -> bool {
        let from = commit.sent.time;
        let until = commit.over_at.unwrap_or(time);
        let ms = |time: u64| i64::try_from(time / MS).expect("worlds are short");
        let retention_ms = i64::try_from(self.spec.retention_ms).unwrap_or(i64::MAX);

        // Each period has one lead of the wall clock, and ends when the next begins.
        let ends = self.wall_clock_leads.iter().skip(1).map(|(since, _)| *since).chain([u64::MAX]);
        let mut earliest_start_ms = i64::MAX;
        for (&(since, lead_ms), end) in self.wall_clock_leads.iter().zip(ends) {
            let first = from.max(since);
            let last = time.min(end);
            if first > last {
                continue;
            }
            if first <= until {
                earliest_start_ms = earliest_start_ms.min(ms(first) + lead_ms);
            }
            if ms(last) + lead_ms >= earliest_start_ms.saturating_add(retention_ms) {
                return true;
            }
        }
        false
    }

    /// Whether a member has subscribed to the commit's topic ever since the offset was last known to exist.
    fn is_guarded(&self, commit: &Commit, time: u64) -> bool {
        self.views.values().any(|view| {
            view.is_certainly_member(&self.spec, &self.claims, time)
                && view
                    .subscribed_since(commit.tp.topic)
                    .is_some_and(|since| since <= commit.alive_at)
        })
    }

    /// Checks a fetch that returned no offset, and records an expiry if that may explain it.
    pub(super) fn on_no_offset(&mut self, tp: TopicPartition, mark: Mark, time: u64) {
        let history = self.histories.entry(tp).or_default();
        let recent =
            history.superseded.iter().filter(|(_, superseded_at)| **superseded_at >= mark.clock);
        let visible: Vec<usize> =
            history.candidates.iter().chain(recent.map(|(number, _)| number)).copied().collect();
        // Commits are numbered from 1, and 0 stands for the state before any commit.
        let may_be_uncommitted = visible.contains(&0);
        let commits =
            || visible.iter().filter(|number| **number > 0).map(|number| &self.commits[number - 1]);

        let may_be_absent = may_be_uncommitted || commits().any(Commit::is_deletion);
        // A deletion in flight need not be what removed the offset, and may still be refused.
        let is_explained = may_be_uncommitted
            || commits()
                .any(|commit| commit.is_deletion() && commit.status == CommitStatus::Applied);
        let may_have_expired = commits().any(|commit| {
            commit.fenced.is_none()
                && self.may_have_expired(commit, time)
                && !self.is_guarded(commit, time)
        });
        if !may_be_absent && !may_have_expired {
            self.fail(&format!("{tp:?}: no offset, but one of commits {visible:?} is due"));
            return;
        }

        if may_have_expired && !is_explained {
            self.forgotten_count += u64::from(!may_be_absent);
            self.add_commit(Commit {
                tp,
                offset: -1,
                by: "expiry".to_owned(),
                fenced: None,
                sent: mark,
                alive_at: time,
                over: Some(self.clock),
                over_at: Some(time),
                status: CommitStatus::Applied,
            });
        }
        self.on_current(tp, None, mark.clock);
    }

    /// Records a commit of offset 0 that a client outside the group is about to send. Returns its number.
    pub(in super::super) fn on_external_commit_sent(
        &mut self,
        tp: TopicPartition,
        time: u64,
    ) -> usize {
        self.on_external_sent(tp, 0, time)
    }

    /// Records a deletion that is about to be sent. Returns its number among the commits.
    pub(in super::super) fn on_deletion_sent(&mut self, tp: TopicPartition, time: u64) -> usize {
        self.on_external_sent(tp, -1, time)
    }

    fn on_external_sent(&mut self, tp: TopicPartition, offset: i64, time: u64) -> usize {
        let sent = self.mark(time);
        self.add_commit(Commit::in_flight(tp, offset, "nobody of the group", sent))
    }

    /// Handles the response to a commit or a deletion from outside the group.
    pub(in super::super) fn on_external_response(
        &mut self,
        number: usize,
        error: ErrorCode,
        time: u64,
    ) {
        let is_deletion = self.commits[number - 1].is_deletion();
        self.forgotten_count += u64::from(error.is_none() && is_deletion);
        self.on_commit_response(number, error, time);

        if error == ErrorCode::GroupIdNotFound && is_deletion {
            // A group that does not exist has no offsets.
            let Commit { tp, sent, .. } = self.commits[number - 1];
            if sent.losses == self.losses {
                self.on_no_offset(tp, sent, time);
            }
        }
    }
}
