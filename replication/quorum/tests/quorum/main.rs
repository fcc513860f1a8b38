//! Tests of the quorum: its disks, published Raft bugs and a simulation.

mod disks;
mod published;
mod simulation;
