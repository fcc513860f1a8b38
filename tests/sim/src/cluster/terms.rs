//! Derives the cluster's topology and fault scenario from a seed.

use millrace_world::Rng;

use super::{Plant, REPLICAS, SECOND, balance, controller};
use crate::oracle::Contract;
use crate::plan::has_default_durability;

/// Which nodes are the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Control {
    /// A model of Kafka's controller runs outside the nodes.
    Played,
    /// The first node is the only controller.
    First,
    /// The other nodes join the first one, and become voters.
    Joined,
    /// The voters are configured and have controller listeners. The last of four nodes is not a broker.
    Configured,
}

/// How the nodes' settings name the controllers; see `naming.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Naming {
    /// Every process gets the full list.
    Complete,
    /// A restart may lack `--join`, or list only the node itself as a static voter.
    Shortened,
    /// The voters are formatted into the directories, and each has one bootstrap server or none.
    Formatted,
    /// The first node has the settings of a single node, and brokers use its controller listener.
    SoleVoter,
}

/// Which faults are injected; see `faults.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    /// Faults of all kinds hit any node.
    Mixed,
    /// Like `Mixed`, but the faults begin before the cluster has formed.
    TroubledStart,
    /// Each leader of a partition fails soon, with or without a write in its epoch.
    Failovers,
    /// All nodes go one by one, or at once, and come back in any order.
    AllDown,
    /// A follower loses what it had not synced, again and again, while changes of ISRs are slow.
    Amnesia,
    /// With default settings, one node at a time loses its power or its disk (`losses.rs`).
    Losses,
    /// The links of a voter that does not lead come and go.
    Flapping,
    /// All nodes crash, and one comes back with a wiped disk or an older copy of it.
    Restore,
    /// One node stalls or becomes unreachable, and must give up its work (`sickness.rs`).
    Sickness,
    /// The nodes have an object store, and `tier.rs` supplies the client and the faults.
    Tiered,
    /// The cluster mirrors another, and `mirror.rs` supplies the client and the faults.
    Mirrored,
    /// `disaster.rs` supplies the clients, the faults and the operator's steps.
    Disaster,
    /// There are no faults, and `cost.rs` measures the work of requests on large metadata.
    Measured,
    /// `boundaries.rs` supplies the clients, and there are no faults.
    Boundaries,
    /// `balance.rs` adds and removes nodes, and supplies the topics and the faults.
    Balance,
    /// `service.rs` supplies the topics, thin links, and faults that hit many nodes at once.
    Service,
}

/// The parameters of one cluster simulation.
#[derive(Clone, Copy, Debug)]
pub struct Parameters {
    pub(super) seed: u64,
    pub(super) plant: Plant,
    pub(super) nodes: usize,
    pub(super) control: Control,
    pub(super) scenario: Scenario,
    /// How long faults are injected, in ns. In a few seeds they outlast the longest timeouts.
    pub(super) troubled: u64,
    /// The topics' contract. If it is `Durable`, a machine that dies loses its power.
    pub(super) contract: Contract,
    pub(super) has_transactions: bool,
    pub(super) has_share_group: bool,
    /// The cluster starts without eligible leader replicas, as those of earlier versions did.
    pub(super) is_legacy: bool,
    /// Every node has two disks, between which the operator moves replicas.
    pub(super) has_moves: bool,
}

/// Returns the default contract if the seed has it, and otherwise one of the two that need a setting.
pub(super) const fn contract(seed: u64, is_synced: bool) -> Contract {
    if has_default_durability(seed) {
        Contract::Auto
    } else if is_synced {
        Contract::Durable
    } else {
        Contract::PageCache
    }
}

impl Parameters {
    /// Returns the parameters for a cluster with a single controller.
    pub fn of_brokers(seed: u64, plant: Plant) -> Self {
        if seed % 8 == 3 {
            Self::new(seed, plant, Control::First, Scenario::Mixed)
        } else {
            Self::new(seed, plant, Control::Played, Scenario::Amnesia)
        }
    }

    /// Returns the parameters for a cluster whose nodes elect the controller.
    pub fn of_quorum(seed: u64, plant: Plant) -> Self {
        let control = if seed.is_multiple_of(2) { Control::Joined } else { Control::Configured };
        Self::new(seed, plant, control, Scenario::Flapping)
    }

    /// Returns the parameters for a cluster with a share group, which starts before the faults.
    pub fn of_share_group(seed: u64) -> Self {
        let control = match seed % 4 {
            0 => Control::Joined,
            1 => Control::Configured,
            _ => Control::First,
        };
        let mut terms = Self::new(seed, Plant::None, control, Scenario::Failovers);
        if matches!(
            terms.scenario,
            Scenario::TroubledStart | Scenario::Restore | Scenario::Sickness
        ) {
            terms.scenario = Scenario::Mixed;
        }
        Self { has_share_group: true, has_transactions: false, ..terms }
    }

    /// Returns the parameters for a scripted client. For one seed in four, three nodes elect their controller.
    pub(super) const fn scripted(seed: u64, nodes: usize, scenario: Scenario) -> Self {
        let control = if nodes > 1 && seed % 4 == 1 { Control::Joined } else { Control::First };
        Self {
            seed,
            plant: Plant::None,
            nodes,
            control,
            scenario,
            troubled: 0,
            contract: contract(seed, seed % 3 == 1),
            has_transactions: false,
            is_legacy: false,
            has_moves: seed % 5 == 2,
            has_share_group: false,
        }
    }

    /// Whether budgets are tiny and `overload.rs` adds its clients. They need a cluster that forms
    /// without faults, and a controller that creates topics.
    pub fn has_overload(&self) -> bool {
        self.seed % 7 == 3
            && self.control != Control::Played
            && !matches!(
                self.scenario,
                Scenario::TroubledStart
                    | Scenario::Sickness
                    | Scenario::Losses
                    | Scenario::Balance
                    | Scenario::Service
            )
            && !self.is_scripted()
    }

    /// Returns the brokers' `millrace.merge.ms`, if `shipper.rs` adds lines for them to merge.
    pub(super) fn merge_ms(&self) -> Option<u64> {
        let reads_own_records =
            self.is_scripted() || self.has_share_group || self.scenario == Scenario::Balance;
        if reads_own_records { None } else { crate::plan::merge_ms(self.seed) }
    }

    /// Whether a node counts as short of CPU time, which in about a quarter of the seeds each does for
    /// two of every three seconds.
    pub(super) const fn is_cpu_saturated(&self, node: usize, time_ns: u64) -> bool {
        matches!(self.seed % 19, 4 | 9 | 13 | 16 | 18)
            && !matches!(self.scenario, Scenario::Measured)
            && !(time_ns / super::SECOND + node as u64).is_multiple_of(3)
    }

    /// Whether the brokers compress segments by default. The excluded scenarios check sizes or costs.
    pub(super) const fn has_compression(&self) -> bool {
        crate::compression::is_enabled(self.seed)
            && !matches!(self.scenario, Scenario::Measured | Scenario::Balance)
    }

    /// Whether a partition with three replicas needs two in sync without any setting.
    pub(super) fn has_eligible_leader_replicas(&self) -> bool {
        self.control != Control::Played && !self.is_legacy
    }

    /// Returns the number of replicas of the clients' topic.
    pub(super) fn replicas(&self) -> usize {
        if self.scenario == Scenario::Losses && self.seed % 5 < 3 { 2 } else { REPLICAS }
    }

    /// Returns the settings of the clients' topic.
    pub(super) fn topic_configs(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let has_default_min_isr = self.scenario == Scenario::Losses
            || self.contract == Contract::Auto && self.has_eligible_leader_replicas();
        let min_isr = if !has_default_min_isr {
            Some("2")
        } else if self.plant == Plant::OneInSync {
            Some("1")
        } else {
            None
        };

        let segment_ms = if self.has_compression() { "300" } else { "1500" };
        let min_isr = min_isr.map(|count| ("min.insync.replicas", count));
        min_isr.into_iter().chain([("segment.ms", segment_ms)])
    }

    /// Derives the naming from the seed. The residues are among those that select each `control`.
    pub(super) const fn naming(&self) -> Naming {
        match (self.control, self.seed % 16) {
            _ if self.is_scripted()
                || matches!(self.scenario, Scenario::Balance | Scenario::Service) =>
            {
                Naming::Complete
            }
            (Control::Joined, 4 | 12) | (Control::Configured, 13 | 15) => Naming::Shortened,
            (Control::Configured, 5 | 11) => Naming::Formatted,
            (Control::First, 11) if self.seed % 32 == 27 => Naming::SoleVoter,
            _ => Naming::Complete,
        }
    }

    pub(super) const fn is_scripted(&self) -> bool {
        matches!(
            self.scenario,
            Scenario::Tiered
                | Scenario::Disaster
                | Scenario::Mirrored
                | Scenario::Measured
                | Scenario::Boundaries
        )
    }

    /// Draws the parameters. The `special` scenario is one that needs this kind of `control`.
    fn new(seed: u64, plant: Plant, control: Control, special: Scenario) -> Self {
        let mut rng = Rng::new(seed);
        let scenario = match rng.below(10) {
            _ if has_default_durability(seed) && Rng::new(!seed).chance_per_mille(500) => {
                Scenario::Losses
            }
            0 => special,
            1 => Scenario::TroubledStart,
            2 => Scenario::AllDown,
            3 | 4 => Scenario::Failovers,
            // The model controller, like Kafka's, ignores the brokers' reports.
            5 if control != Control::Played => Scenario::Restore,
            6 if seed.is_multiple_of(3) => Scenario::Sickness,
            _ => Scenario::Mixed,
        };
        let transactions_rate = match control {
            Control::Played => 0,
            Control::First => 400,
            Control::Joined | Control::Configured => 40,
        };

        Self {
            seed,
            plant,
            // Four seeds in six have three nodes, one has four and one has five.
            nodes: REPLICAS + rng.index(6).saturating_sub(3),
            control,
            scenario,
            troubled: if rng.chance_per_mille(5) { 60 * SECOND } else { 3 * SECOND },
            contract: contract(
                seed,
                rng.chance_per_mille(333)
                    && !matches!(scenario, Scenario::Amnesia | Scenario::Restore),
            ),
            has_transactions: rng.chance_per_mille(transactions_rate)
                && !matches!(
                    scenario,
                    Scenario::TroubledStart | Scenario::Restore | Scenario::Sickness
                ),
            has_share_group: false,
            is_legacy: rng.chance_per_mille(400) && scenario != Scenario::Losses,
            has_moves: false,
        }
    }

    /// Replaces the scenario with that of a sick node.
    #[must_use]
    pub const fn with_sick_node(self) -> Self {
        Self { scenario: Scenario::Sickness, has_transactions: false, ..self }
    }

    /// Whether nodes with default settings lose their power and their disks.
    pub fn has_losses(&self) -> bool {
        self.scenario == Scenario::Losses
    }

    /// Adds moves between log directories.
    #[must_use]
    pub const fn with_moves(self) -> Self {
        Self { has_moves: true, ..self }
    }

    /// Returns the number of partitions that the clients use.
    pub(super) fn partitions(&self) -> i32 {
        if self.scenario == Scenario::Balance {
            balance::BUSY_PARTITIONS
        } else {
            controller::PARTITIONS
        }
    }

    /// Returns the number of brokers, which are the first nodes.
    pub(super) fn brokers(&self) -> usize {
        if self.control == Control::Configured && self.nodes == 4 { 3 } else { self.nodes }
    }

    /// Returns the number of voters, which is odd. Configured voters are the last nodes.
    pub(super) const fn voters(&self) -> usize {
        if self.nodes > 5 { 5 } else { (self.nodes - 1) | 1 }
    }
}
