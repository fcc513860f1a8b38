//! Tests of the controller and of the metadata records.

mod controller;
mod golden;
mod many_brokers;
mod replay;
