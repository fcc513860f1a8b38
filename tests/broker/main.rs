//! Tests that run the built `millrace` program as a child process and talk to it over real sockets.
//!
//! They form one program so that they are linked once. `tests/run.sh tls::` runs one module. CI repeats them with
//! `TEST_IO_BACKEND=epoll`, except those whose names end in `_on_each_driver`, `_on_io_uring` or `_on_epoll`.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the tests are clients outside the broker and use real sockets, threads and files"
)]

mod authorization;
mod bearer;
mod bench;
mod cli;
mod cluster;
mod compaction;
mod compressed_segments;
mod connections;
mod corpus;
mod corrupt;
mod descriptors;
mod distance;
mod dynamic;
mod failover;
mod fast_paths;
mod fetch_sessions;
mod fetch_waits;
mod fixture;
mod flood;
mod full_disk;
mod groups;
mod history;
mod hostile;
mod idle_polls;
mod inter_broker_tls;
mod kafka_tools;
mod kill9;
mod live_configs;
mod log_dirs;
mod logging;
mod logging_output;
mod logins;
mod membership;
mod merging;
mod metadata_log;
mod monitoring;
mod moves;
mod offset_files;
mod overload;
mod oversized;
mod power_loss;
mod restart;
mod settings;
mod shard_addresses;
mod share_fetch;
mod slow_disk;
mod start;
mod stop;
mod strays;
mod support;
mod telemetry;
mod tls;
mod transactions;
mod versions;
mod wal;
mod worker;
