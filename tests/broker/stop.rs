//! Clean shutdown.

use std::time::{Duration, Instant};

use crate::support::{Broker, Connection};

/// Well below the grace period of 5 s for requests in flight. A shard that is not woken after its last log closes
/// would wait for that timer.
const STOP_MAX: Duration = Duration::from_secs(2);

#[test]
fn a_stop_without_clients_does_not_wait_for_a_timer_on_each_driver() {
    for backend in crate::support::backends() {
        let dir = tempfile::tempdir().unwrap();
        let broker = Broker::start(dir.path(), &["--io-backend", backend, "--shards", "1"]);
        let mut connection = Connection::open(broker.address).unwrap();
        connection.create_topic("stop", 1, &[]);
        drop(connection);
        // The broker must be idle, because the completion of any operation would wake the shard.
        let (mut last, mut equal) = (Duration::ZERO, 0);
        crate::support::wait_until("the broker is at rest", || {
            let now = broker.cpu();
            equal = if now == last { equal + 1 } else { 0 };
            last = now;
            equal > 50
        });
        let begun = Instant::now();
        assert!(broker.stop(), "it stops cleanly");
        assert!(begun.elapsed() < STOP_MAX, "{backend}: a stop took {:?}", begun.elapsed());
    }
}
