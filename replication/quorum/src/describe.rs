//! The quorum status that `DescribeQuorum` reports.

use millrace_io::Mono;
use millrace_replication::BrokerId;

use crate::Quorum;
use crate::lead::Progress;
use crate::message::{Fault, VoterKey};
use crate::role::Role;
use crate::voters::key_of;

/// The quorum as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The leader's node id.
    pub leader: BrokerId,
    /// The leader's epoch.
    pub epoch: i32,
    /// The offset below which all records are committed, or -1 if the leader does not know it yet.
    pub high_watermark: i64,
    /// The state of each voter.
    pub voters: Vec<ReplicaDescription>,
    /// The state of each observer, which replicates the log without voting.
    pub observers: Vec<ReplicaDescription>,
}

/// The replication state of one voter or observer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaDescription {
    /// The replica's node id and directory id.
    pub key: VoterKey,
    /// The replica's log end offset, or -1 if it has not fetched yet.
    pub log_end_offset: i64,
    /// The time of the replica's last fetch, if any.
    pub last_fetch: Option<Mono>,
    /// The last time at which the replica was fully caught up, if ever.
    pub last_caught_up: Option<Mono>,
}

impl Quorum {
    /// Describes the quorum. It fails unless this node is the leader.
    pub fn describe(&self, now: Mono) -> Result<Description, Fault> {
        let Role::Leader(leading) = &self.role else { return Err(Fault::NotLeaderOrFollower) };
        let me = self.voters().key_of(self.me);
        let describe = |key: VoterKey, progress: Option<&Progress>| {
            if key == me {
                return ReplicaDescription {
                    key,
                    log_end_offset: self.log.end().offset,
                    last_fetch: Some(now),
                    last_caught_up: Some(now),
                };
            }
            let progress = progress.copied().unwrap_or_default();
            ReplicaDescription {
                key,
                log_end_offset: if progress.contact.is_some() { progress.end } else { -1 },
                last_fetch: progress.contact,
                last_caught_up: progress.caught_up,
            }
        };

        let voters = self.voters().all.iter().map(key_of);
        let voters: Vec<_> = voters.map(|key| describe(key, leading.replicas.get(&key))).collect();
        let is_observer = |key: &VoterKey| voters.iter().all(|voter| voter.key != *key);
        let observers = leading.replicas.iter().filter(|(key, _)| is_observer(key));
        let observers = observers.map(|(key, progress)| describe(*key, Some(progress))).collect();

        let high_watermark = self.high_watermark.unwrap_or(-1);
        Ok(Description { leader: self.me.id, epoch: self.epoch, high_watermark, voters, observers })
    }
}
