//! The built program as a person meets it: a broker process, its admin port, the command line.

mod admin;
mod broker;
mod groups;
mod records;
mod shipping;
mod topics;
mod transactions;
mod tuning;
mod users;
