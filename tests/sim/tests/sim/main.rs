//! Directed tests and fixed seeds of the simulator, and the contract suite of the drivers.

mod backup;
mod boundaries;
mod cluster;
mod compression;
mod contract;
mod crashes;
mod descriptors;
mod disaster;
mod disk_space;
mod forecast;
mod full_disk;
mod gaps;
mod links;
mod log_dirs;
mod merging;
mod moves;
mod placement;
mod resumption;
mod retention;
mod seeds;
mod service;
mod shards;
mod single_broker;
mod stops;
mod tier;
mod tier_store;
