//! Tests of the quorum: its disks, the placement of voters, published Raft bugs and a simulation.

mod disks;
mod placement;
mod published;
mod simulation;
