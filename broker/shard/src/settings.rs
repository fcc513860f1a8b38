//! The settings that follow from both the configuration and the [`Setup`](crate::setup::Setup) of a
//! running node.

pub mod common;
pub mod tier;
pub mod topic_config;
