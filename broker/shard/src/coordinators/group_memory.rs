//! Keeps the members of all groups within their part of the node's memory.
//!
//! Each request is charged for what it may add, and a member that leaves is not subtracted. When the
//! charges become large, all shards replace them with a measurement.

use millrace_groups::Growth;
use millrace_io::Mono;
use millrace_io::budget::Reservation;

use crate::context::Context;
use crate::coordinators::{CoordinatorMessage, CoordinatorsMut};
use crate::metrics::backpressure::Resource;

/// Ordinary members are smaller than this.
const SMALL_BYTES_MAX: usize = 64 << 10;
const MEASUREMENT_INTERVAL_MS: u64 = 1_000;

/// One shard's share of the budget for group members.
#[derive(Debug, Default)]
pub(super) struct GroupMemory {
    reservation: Option<Reservation>,
    /// The shard requests no measurement before this time.
    next_measurement: Mono,
}

impl GroupMemory {
    /// Charges a request to the budget. Returns false if the request must be refused.
    pub(super) fn admit(&mut self, cx: &mut Context, growth: Growth) -> bool {
        if growth.bytes == 0 {
            return true;
        }

        let budget = &cx.setup.shared.memory.group_members;
        let needed_bytes = budget.used() + growth.bytes;
        // Large requests leave room for ordinary ones, and new members for existing ones.
        let allowed_bytes = if growth.bytes > SMALL_BYTES_MAX {
            budget.limit() / 4 * 3
        } else if growth.is_new_member {
            budget.limit() / 8 * 7
        } else {
            budget.limit()
        };

        // Charges are estimates, so all shards measure their groups once the budget is half used.
        if needed_bytes > budget.limit() / 2 && cx.now.mono >= self.next_measurement {
            self.next_measurement = cx.now.mono.plus_ms(MEASUREMENT_INTERVAL_MS);
            cx.send_all(|| CoordinatorMessage::MeasureGroups);
        }
        if needed_bytes > allowed_bytes {
            cx.report_backpressure(Resource::GroupMemory);
            return false;
        }

        self.charge(cx, growth.bytes);
        true
    }

    /// Counts members that cannot be refused, such as those of a loaded partition.
    pub(super) fn charge(&mut self, cx: &Context, bytes: usize) {
        let held_bytes = self.reservation.take().map_or(0, |reservation| reservation.bytes());
        self.reservation = Some(cx.setup.shared.memory.group_members.charge(held_bytes + bytes));
    }
}

impl CoordinatorsMut<'_> {
    /// Replaces this shard's accumulated charges with the measured size of its members.
    pub(super) fn measure_groups(&mut self) {
        let hosted = self.state.groups.hosted.values();
        let bytes = hosted.map(|hosted| hosted.coordinator.member_bytes()).sum();

        let next_measurement = self.cx.now.mono.plus_ms(MEASUREMENT_INTERVAL_MS);
        self.state.group_memory = GroupMemory { reservation: None, next_measurement };
        self.state.group_memory.charge(self.cx, bytes);
    }
}
