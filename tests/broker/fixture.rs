//! The processes, volumes and hosts of `support` have the isolation, faults and limits on which other tests rely.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::{
    ANY_PORT, Broker, Filesystem, Link, Network, Process, Resource, Speed, Volume, admin_get,
    millrace, run, wait_until,
};

const MIB: usize = 1 << 20;

/// The test runs itself with the variables, because a process cannot safely change its own.
#[test]
fn processes_take_settings_from_their_test_and_not_from_the_shell() {
    const IS_CHILD: &str = "FIXTURE_HAS_SETTINGS";
    if std::env::var_os(IS_CHILD).is_none() {
        let output = run(Command::new(std::env::current_exe().unwrap())
            .arg("processes_take_settings_from_their_test_and_not_from_the_shell")
            .envs([
                (IS_CHILD, "1"),
                ("KAFKA_NUM_PARTITIONS", "7"),
                ("KAFKA_LOG_RETENTION_HOURS", "1"),
                ("KAFKA_MILLRACE_IO_BACKEND", "uring"),
                ("MILLRACE_LOGGING_FORMAT", "invalid"),
                ("MILLRACE_COMMAND_CONFIG", "missing.properties"),
                ("TEST_IO_BACKEND", "epoll"),
            ]));
        assert!(output.contains(" 1 passed"), "{output}");
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::try_start(
        millrace().envs([("KAFKA_LOG_RETENTION_HOURS", "2")]),
        ANY_PORT,
        dir.path(),
        &[],
    )
    .unwrap();

    let value = |name| broker.connect().config_value(Resource::Broker("1"), name).unwrap();
    assert_eq!(["num.partitions", "log.retention.hours"].map(value), ["1", "2"]);
    assert!(admin_get(&broker.admin(), "/metrics").contains(r#"io_backend="epoll""#));
    run(&mut broker.command("topic list"));
}

#[test]
fn volume_counts_writes_and_reads_of_evicted_files_at_its_speed() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 32) else { return };
    let Some(()) = volume.limit_dirty_pages(8) else { return };
    volume.set_speed(Speed { bytes_per_second: 20 << 20, ..Speed::UNLIMITED });
    let path = volume.path().join("file");
    let before = volume.counters();

    std::fs::write(&path, vec![7; MIB]).unwrap();
    volume.sync();
    rustix::fs::fadvise(File::open(&path).unwrap(), 0, None, rustix::fs::Advice::DontNeed).unwrap();
    assert!(std::fs::read(&path).unwrap() == vec![7; MIB]);

    let after = volume.counters();
    assert!(after.written_bytes - before.written_bytes >= MIB as u64, "{after:?}");
    assert!(after.read_bytes - before.read_bytes >= MIB as u64, "{after:?}");
    assert!(after.flushes > before.flushes, "{after:?}");
    assert!(after.busy >= Duration::from_millis(100), "{after:?}");
}

#[test]
fn volume_keeps_only_synced_data_without_power() {
    for filesystem in Filesystem::ALL {
        let Some(volume) = Volume::create(filesystem, 300) else { return };
        let [synced, cached] = ["synced", "cached"].map(|name| volume.path().join(name));
        std::fs::write(&synced, vec![1; MIB]).unwrap();
        volume.sync();

        // Another process may sync all filesystems before the power fails.
        wait_until("cached data is lost", || {
            std::fs::write(&cached, vec![2; MIB]).unwrap();
            volume.lose_power();
            volume.reattach();
            let is_lost = std::fs::read(&cached).ok() != Some(vec![2; MIB]);
            let _ = std::fs::remove_file(&cached);
            is_lost
        });
        assert!(std::fs::read(&synced).unwrap() == vec![1; MIB], "{filesystem:?}");
    }
}

/// The test runs itself as the victim.
#[test]
fn killed_test_leaves_no_volume_or_process() {
    const IS_VICTIM: &str = "FIXTURE_IS_VICTIM";
    let Some(volume) = Volume::create(Filesystem::Ext4, 32) else { return };
    if std::env::var_os(IS_VICTIM).is_some() {
        return block_on(&volume);
    }
    drop(volume);

    let mut victim = Process::spawn(
        Command::new(std::env::current_exe().unwrap())
            .args(["killed_test_leaves_no_volume_or_process", "--nocapture"])
            .env(IS_VICTIM, "1")
            .stdout(Stdio::null())
            .stderr(Stdio::piped()),
    );
    let mut lines = BufReader::new(victim.child.stderr.take().unwrap()).lines();
    let path = lines.next().unwrap().unwrap();
    victim.signal("KILL");

    wait_until("the victim has exited", || !victim.is_up());
    assert!(lines.next().is_none(), "the victim's child has closed the pipe");
    wait_until("the volume is removed", || !Path::new(&path).parent().unwrap().exists());
}

/// Starts a child, waits for a write that never ends, and meanwhile prints the volume's path.
fn block_on(volume: &Volume) {
    let _child = Process::spawn(Command::new("sleep").arg("infinity"));
    let mut file = File::create(volume.path().join("file")).unwrap();
    file.write_all(b"data").unwrap();
    let before = volume.counters().busy;
    volume.set_speed(Speed { bytes_per_second: 1, ..Speed::UNLIMITED });

    std::thread::scope(|scope| {
        scope.spawn(|| file.sync_all());
        wait_until("the disk is busy", || volume.counters().busy > before);
        eprintln!("{}", volume.path().display());
    });
}

#[test]
fn each_host_has_its_own_name_and_address() {
    let Some(network) = Network::create(2, Link::DOWN) else { return };
    for (host, name) in network.hosts.iter().zip(["host1\n", "host2\n"]) {
        assert_eq!(run(host.command("uname").arg("-n")), name);

        let addresses = run(host.command("ip").arg("address"));
        assert!(addresses.contains(&format!("{}/", host.ip)), "{addresses}");
        assert!(!addresses.contains(&format!("{}/", network.client.ip)), "{addresses}");
    }
}
