//! Tests of the planner and of the automatic balancer.

mod balancer;
mod planner;
