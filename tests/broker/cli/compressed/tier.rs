//! A tiered topic with `millrace.segment.compression`.

use tempfile::TempDir;

use super::*;
use crate::support::wait_for;

/// A store in a directory, and the data directory of its only node.
struct Tiered {
    store: TempDir,
    data: TempDir,
}

impl Tiered {
    /// Uploads all records, from local segments that are compressed or not.
    fn filled(is_compressed: bool) -> (Self, Broker) {
        let [store, data] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let tiered = Self { store, data };
        let broker = tiered.start();
        broker.connect().create_topic("t", 1, &[]);
        produce(&broker, 0..RECORDS);
        if is_compressed {
            compress(&broker, tiered.data.path());
        }

        configure(&broker, "remote.storage.enable", "true");
        tiered.await_status("end_offset", RECORDS);
        (tiered, broker)
    }

    fn start(&self) -> Broker {
        let url = format!("millrace.tier.url=file://{}", self.store.path().display());
        let settings = [
            &url,
            "millrace.tier.upload.interval.ms=1000",
            "millrace.tier.audit.interval.ms=1000",
            "remote.log.manager.task.interval.ms=100",
        ];
        start(self.data.path(), &settings)
    }

    fn line(&self, arguments: &str) -> String {
        format!("tier {arguments} --url file://{}", self.store.path().display())
    }

    fn status(&self) -> Value {
        let output = run(&self.line("status t --json").split(' ').collect::<Vec<_>>(), b"");
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["partitions"][0].clone()
    }

    fn await_status(&self, field: &str, offset: i64) {
        wait_until(&format!("{field} is {offset}"), || self.status()[field] == offset);
    }

    fn objects(&self, suffix: &str) -> Vec<PathBuf> {
        let topic = files(&self.store.path().join("topics"), "").remove(0);
        files(&files(&topic, "")[0].join("0"), suffix)
    }

    fn manifest_version(&self) -> u8 {
        fs::read(&self.objects("manifest")[0]).unwrap()[11]
    }

    /// Waits until the local log starts at or after `offset`.
    fn await_local_start(&self, offset: i64) {
        let partition = self.data.path().join("t-0");
        let first = partition.join(format!("{offset:020}"));
        wait_until("segments are offloaded", || files(&partition, ".log").first() > Some(&first));
    }

    fn restore(&self, mode: &str) -> Broker {
        fs::remove_dir_all(self.data.path()).unwrap();
        let data = self.data.path().display();
        command(&self.line(&format!("restore {mode} --data-dir {data}")), 0);
        self.start()
    }
}

#[test]
fn plain_and_compressed_uploads_are_read_refilled_and_restored() {
    let (tiered, broker) = Tiered::filled(false);
    let plain_bytes = tiered.status()["bytes"].as_u64().unwrap();
    assert!(tiered.manifest_version() == 1 && tiered.objects(".zstd").is_empty());

    configure(&broker, SETTING, "zstd");
    produce(&broker, RECORDS..2 * RECORDS);
    configure(&broker, "local.retention.bytes", "1");
    tiered.await_status("end_offset", 2 * RECORDS);
    tiered.await_local_start(18_000);
    assert_serves(&broker, 0..2 * RECORDS);
    assert!(broker.stop());

    let objects = tiered.objects(".zstd");
    let stored: u64 = objects.iter().map(|path| path.metadata().unwrap().len()).sum();
    assert!((1..plain_bytes / 10).contains(&stored), "{stored}");
    assert_eq!(tiered.status()["bytes"], 2 * plain_bytes);
    assert_eq!(tiered.manifest_version(), 2);
    command(&tiered.line("verify"), 0);

    fs::remove_dir_all(tiered.data.path().join("t-0")).unwrap();
    assert_serves(&tiered.start(), 0..2 * RECORDS);
    assert_serves(&tiered.restore("--rehearse"), 0..2 * RECORDS);

    fs::remove_file(&tiered.objects("manifest")[0]).unwrap();
    assert_serves(&tiered.restore("--take-over"), 0..2 * RECORDS);
    command(&tiered.line("verify"), 0);
}

#[test]
fn retention_counts_original_bytes_and_returns_the_manifest_to_version_1() {
    let (tiered, broker) = Tiered::filled(true);
    configure(&broker, "retention.bytes", "6000000");
    tiered.await_status("start_offset", 3000);
    assert_eq!(tiered.manifest_version(), 2);

    configure(&broker, SETTING, "none");
    produce(&broker, RECORDS..2 * RECORDS);
    wait_until("the compressed objects are deleted", || tiered.objects(".zstd").is_empty());
    assert_eq!(tiered.manifest_version(), 1);
}

#[test]
fn the_audit_replaces_a_corrupt_object_from_compressed_segments() {
    let (tiered, broker) = Tiered::filled(true);
    let first = tiered.objects(".zstd").remove(0);

    corrupt_middle(&first);
    wait_until("the object is replaced", || !first.exists());
    broker.kill();

    command(&tiered.line("verify"), 0);
    assert_serves(&tiered.restore("--take-over"), 0..RECORDS);
}

#[test]
fn a_repair_needs_neither_the_manifest_nor_the_index_and_lists_a_corrupt_chunk() {
    let (tiered, broker) = Tiered::filled(true);
    assert!(broker.stop());
    let repair = || json(&tiered.line("repair t --execute"), 0)["partitions"][0]["losses"].take();

    fs::remove_file(&tiered.objects("manifest")[0]).unwrap();
    fs::remove_file(&tiered.objects(".aux")[0]).unwrap();
    assert_eq!(repair(), serde_json::json!([]));

    corrupt_middle(&tiered.objects(".zstd")[1]);
    command(&tiered.line("verify"), DAMAGED);
    assert_eq!(repair(), serde_json::json!([{ "start_offset": 3000, "end_offset": 6000 }]));
    assert_serves(&tiered.restore("--take-over"), (0..3000).chain(6000..RECORDS));
}

#[test]
fn a_download_ends_at_the_first_compressed_local_segment() {
    let (tiered, broker) = Tiered::filled(true);
    let data = tiered.data.path().display();
    configure(&broker, "local.retention.bytes", "6000000");
    tiered.await_local_start(3000);

    configure(&broker, "local.retention.bytes", "-2");
    configure(&broker, "remote.log.copy.disable", "true");
    assert!(broker.stop());

    // The command refuses until a backup of the metadata has the last setting.
    let line = tiered.line(&format!("download --data-dir {data}"));
    wait_for("the download succeeds", || {
        let broker = tiered.start();
        assert_serves(&broker, 0..RECORDS);
        assert!(broker.stop());
        run(&line.split(' ').collect::<Vec<_>>(), b"").status.success().then_some(())
    });

    assert_eq!(files(&tiered.data.path().join("t-0"), ".log").len(), 4);
    assert_eq!(json(&format!("log verify {data}/t-0"), 0)[0]["records"], RECORDS);
    let broker = tiered.start();
    assert_serves(&broker, 0..RECORDS);
    assert!(broker.stop());

    // A named topic must have a partition in the directory.
    fs::remove_dir_all(tiered.data.path().join("t-0")).unwrap();
    let output = run(&format!("{line} t").split(' ').collect::<Vec<_>>(), b"");
    assert!(String::from_utf8_lossy(&output.stderr).contains("no tiered partition of t"));
}
