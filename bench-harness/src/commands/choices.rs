//! The command-line names of the choices in a plan, whose own crate does not depend on `clap`.

use clap::ValueEnum;
use clap::builder::{EnumValueParser, TypedValueParser};
use millrace_load::plan::{AssignmentMode, Client};

#[derive(Clone, Copy, ValueEnum)]
enum ClientChoice {
    /// This program's own producers and consumers.
    BuiltIn,
    /// kafka-producer-perf-test and kafka-consumer-perf-test.
    Java,
    /// librdkafka, through its Python binding.
    Librdkafka,
}

pub(super) fn client_parser() -> impl TypedValueParser<Value = Client> {
    EnumValueParser::new().map(|choice| match choice {
        ClientChoice::BuiltIn => Client::BuiltIn,
        ClientChoice::Java => Client::Java,
        ClientChoice::Librdkafka => Client::Librdkafka,
    })
}

#[derive(Clone, Copy, ValueEnum)]
enum AssignmentChoice {
    /// The partitions are divided in advance, and no offsets are committed.
    Manual,
    /// The consumers join a consumer group and commit their offsets.
    Group,
    /// The consumers join a share group, compete for records and acknowledge each.
    Share,
}

pub(super) fn assignment_parser() -> impl TypedValueParser<Value = AssignmentMode> {
    EnumValueParser::new().map(|choice| match choice {
        AssignmentChoice::Manual => AssignmentMode::Manual,
        AssignmentChoice::Group => AssignmentMode::Group,
        AssignmentChoice::Share => AssignmentMode::Share,
    })
}
