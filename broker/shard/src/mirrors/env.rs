//! What the work for one mirror may call, and the requests that it has in flight on this broker.

use millrace_io::Mono;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::Ticket;
use millrace_net::Request;

use crate::context::{Context, PartitionId, Recipient};
use crate::coordinators::Coordinators;
use crate::network::{Channel, Network, SourceChannel};
use crate::replicas::Replicas;

#[derive(Debug)]
pub(super) enum Pending {
    /// The last batch of a log is being located or read.
    Tail(PartitionId),
    /// Batches wait for the ISR.
    Append(PartitionId),
    /// This group's offsets are being committed.
    Commit(String),
    Report,
    /// `__consumer_offsets` is being created.
    OffsetsTopic,
}

pub(super) struct Env<'a> {
    /// The number of the task.
    pub number: u32,
    pub cx: &'a mut Context,
    pub network: &'a mut Network,
    pub replicas: &'a mut Replicas,
    pub coordinators: &'a mut Coordinators,
    pub requests: &'a mut Slab<(u32, Pending)>,
}

impl Env<'_> {
    pub(super) const fn now(&self) -> Mono {
        self.cx.now.mono
    }

    pub(super) fn ticket(&mut self, pending: Pending) -> Ticket {
        let key: Key = self.requests.insert((self.number, pending));
        self.cx.ticket(key, Recipient::Mirrors.item())
    }

    pub(super) const fn channel(&self, channel: SourceChannel) -> Channel {
        Channel::Source(self.number, channel)
    }

    /// Opens a channel if necessary, and returns whether it is ready and has no request in flight.
    pub(super) fn is_free(&mut self, channel: SourceChannel) -> bool {
        let channel = self.channel(channel);
        self.network.open_channel(self.cx, channel);
        self.network.peers().is_ready(channel) && self.network.peers().is_idle(channel)
    }

    pub(super) fn close(&mut self, channel: SourceChannel) {
        self.network.close_channel(self.cx, Channel::Source(self.number, channel));
    }

    /// Drops a channel's connection. The channel reports `reason` and reconnects.
    pub(super) fn reject(&mut self, channel: SourceChannel, reason: &str) {
        let channel = self.channel(channel);
        self.network.log_failure(channel, reason);
        self.network.reset_channel(self.cx, channel);
    }

    /// Sends a request on a ready channel, in a version up to `version_max`. The connection is
    /// dropped if the source supports none.
    pub(super) fn call<R: Request>(&mut self, to: SourceChannel, request: &R, version_max: i16) {
        let channel = self.channel(to);
        let timeout_ms = self.cx.setup.replicas.timeout_ms;
        match self.network.version_for::<R>(channel).map(|version| version.min(version_max)) {
            Some(version) => {
                self.network.send_request(self.cx, channel, request, version, 0, timeout_ms);
            }
            None if self.network.peers().is_ready(channel) => {
                self.reject(to, &format!("it does not support {}", R::KEY.name()));
            }
            None => {}
        }
    }

    /// Describes why a channel's connection was lost.
    pub(super) fn failure(&self, channel: SourceChannel) -> String {
        format!("no connection to the source at {}", self.network.failure(self.channel(channel)))
    }
}
