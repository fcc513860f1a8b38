//! Tests of the command line and the admin port.

mod admin;
mod administration;
mod analysis;
mod bootstrap;
mod broker;
mod compressed;
mod console;
mod consumers;
mod containers;
mod conventions;
mod dev;
mod doctor;
mod groups;
mod lost_records;
mod mirrors;
mod partitions;
mod profiles;
mod records;
mod savings;
mod seccomp;
mod settings;
mod shipping;
mod topics;
mod transactions;
mod tuning;
mod users;
