//! The share sessions of a broker.
//!
//! A session lists the partitions from which a member fetches, and numbers its requests. Any
//! connection may use it. It ends on request, or with the connection that opened it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::share_fetch::{CLOSING_EPOCH, next_epoch};
use millrace_wire::PartitionId;

/// Identifies a connection by its shard and its key there.
pub type ConnectionId = (ShardId, Key);

/// The member of one session, as the session's requests carry it to the partitions.
#[derive(Debug)]
pub struct Member {
    /// The group's id.
    pub group: Arc<str>,
    /// The member's id.
    pub id: Arc<str>,
    address: ShardId,
    /// The connection that opened the session, and a number that no other session has.
    origin: (ConnectionId, u64),
    is_closed: AtomicBool,
}

impl Member {
    /// Whether the session was closed or replaced. Its waiting fetches then acquire nothing.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }
}

/// An open session.
#[derive(Debug)]
pub struct Session {
    /// The session's member.
    pub member: Arc<Member>,
    /// Each partition, and whether the next response must list it even if it has no records.
    pub partitions: BTreeMap<PartitionId, bool>,
    next_epoch: i32,
}

/// A session that has ended. The records that its member holds in its partitions must be released.
pub type ClosedSession = Arc<Session>;

type Members = BTreeMap<Arc<str>, Session>;

/// All open sessions.
///
/// Clients take shards with their own addresses for separate brokers, so a member may have one
/// session at each `address`. Without such addresses, it is always shard 0.
#[derive(Debug, Default)]
pub struct Sessions {
    groups: BTreeMap<Arc<str>, BTreeMap<ShardId, Members>>,
    by_origin: BTreeMap<(ConnectionId, u64), Arc<Member>>,
    opened: u64,
}

impl Sessions {
    /// The number of open sessions.
    pub fn count(&self) -> usize {
        self.by_origin.len()
    }

    /// Whether any member of a group has a session.
    pub fn has_group(&self, group: &str) -> bool {
        self.groups.contains_key(group)
    }

    fn find(&mut self, group: &str, id: &str, address: ShardId) -> Option<&mut Session> {
        self.groups.get_mut(group)?.get_mut(&address)?.get_mut(id)
    }

    /// Returns a member's session if it is still open.
    pub fn session_mut(&mut self, member: &Member) -> Option<&mut Session> {
        let session = self.find(&member.group, &member.id, member.address)?;
        // A session that has replaced this member's is stored under the same ids.
        if member.is_closed() { None } else { Some(session) }
    }

    /// Opens a session unless there are `count_max` others. It replaces the member's previous one,
    /// whose records the member keeps.
    pub fn open(
        &mut self,
        group: &str,
        id: &str,
        address: ShardId,
        connection: ConnectionId,
        count_max: usize,
    ) -> Result<&mut Session, ErrorCode> {
        if let Some(previous) =
            self.find(group, id, address).map(|session| Arc::clone(&session.member))
        {
            self.close(&previous);
        } else if self.count() >= count_max {
            return Err(ErrorCode::ShareSessionLimitReached);
        }

        self.opened += 1;
        let origin = (connection, self.opened);
        let is_closed = AtomicBool::new(false);
        let member =
            Arc::new(Member { group: group.into(), id: id.into(), address, origin, is_closed });
        self.by_origin.insert(origin, Arc::clone(&member));

        let members =
            self.groups.entry(Arc::clone(&member.group)).or_default().entry(address).or_default();
        let entry = members.entry(Arc::clone(&member.id));
        Ok(entry.or_insert(Session { member, partitions: BTreeMap::new(), next_epoch: 1 }))
    }

    /// Checks and advances a session's epoch. The closing epoch is always valid.
    pub fn resume(
        &mut self,
        group: &str,
        id: &str,
        address: ShardId,
        epoch: i32,
    ) -> Result<&mut Session, ErrorCode> {
        let session = self.find(group, id, address).ok_or(ErrorCode::ShareSessionNotFound)?;
        if epoch == session.next_epoch {
            session.next_epoch = next_epoch(epoch);
        } else if epoch != CLOSING_EPOCH {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        Ok(session)
    }

    /// Closes a member's session if it is still open.
    pub fn close(&mut self, member: &Member) -> Option<ClosedSession> {
        self.by_origin.remove(&member.origin)?;
        member.is_closed.store(true, Ordering::Release);

        let addresses = self.groups.get_mut(&member.group)?;
        let session = addresses.get_mut(&member.address)?.remove(&member.id);
        if addresses.values().all(Members::is_empty) {
            self.groups.remove(&member.group);
        }
        session.map(Arc::new)
    }

    /// Closes the sessions that a connection has opened.
    pub fn close_connection(&mut self, connection: ConnectionId) -> Vec<ClosedSession> {
        let members = self.by_origin.range((connection, 0)..=(connection, u64::MAX));
        let members: Vec<_> = members.map(|(_, member)| Arc::clone(member)).collect();
        members.iter().filter_map(|member| self.close(member)).collect()
    }
}
