//! Clean shutdown.

use std::time::{Duration, Instant};

use crate::support::{Broker, backends, wait_until};

/// The grace period for requests in flight. A shard that is not woken after its last log closes
/// would wait for that timer.
const STOP_MAX: Duration = Duration::from_secs(5);

#[test]
fn a_stop_without_clients_does_not_wait_for_a_timer_on_each_driver() {
    for backend in backends() {
        let broker = Broker::temporary(&["--io-backend", backend, "--shards", "1"]);
        let mut connection = broker.connect();
        connection.create_topic("stop", 1, &[]);
        drop(connection);

        // The broker must be idle, because the completion of any operation would wake the shard.
        let mut last_cpu = Duration::ZERO;
        let mut unchanged_polls = 0;
        wait_until("the broker is idle", || {
            let cpu = broker.cpu_time();
            unchanged_polls = if cpu == last_cpu { unchanged_polls + 1 } else { 0 };
            last_cpu = cpu;
            unchanged_polls > 50
        });

        let started = Instant::now();
        assert!(broker.stop(), "it stops cleanly");
        assert!(started.elapsed() < STOP_MAX, "{backend}: a stop took {:?}", started.elapsed());
    }
}
