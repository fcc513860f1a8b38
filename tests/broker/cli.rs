//! Tests of the command line and the admin port.

mod admin;
mod broker;
mod groups;
mod records;
mod shipping;
mod topics;
mod transactions;
mod tuning;
mod users;
