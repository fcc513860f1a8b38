//! Signal handling.

use millrace_io::Completion;
use millrace_uring::{Driver, DriverConfig, start_shards};

pub(crate) fn sigterm_stops_every_shard() {
    let config = DriverConfig { shards: 2, stop_on_signals: true, ..DriverConfig::default() };
    let running = start_shards(&config, |_| {
        |mut driver: Driver<()>| {
            let mut ops = Vec::new();
            let mut completions = Vec::new();
            while !completions.iter().any(|completion| matches!(completion, Completion::Stop)) {
                driver.turn(&mut ops, None, &mut completions);
            }
        }
    })
    .expect("starts");

    let pid = std::process::id().to_string();
    let sent = std::process::Command::new("kill").args(["-TERM", &pid]).status();
    assert!(sent.expect("there is a kill command").success());
    assert_eq!(running.join().expect("both stop").len(), 2);
}
