//! The configuration of the simulated broker.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_config::{
    ListenerSecurity, LogDir, PeerConfig, ReplicationConfig, Statics, TABLES, View,
};
use millrace_io::ShardId;
use millrace_shard::listener_tls::{ListenerTls, StoreFiles};
use millrace_shard::setup::{
    BoundListener, ClientLimits, HostInfo, OffsetFileIntervals, SecurityConfig, Setup, SharedState,
    StorageConfig, TopicPolicy,
};
use millrace_shard::shared::memory::Memory;
use millrace_wire::SecurityProtocol;
use millrace_world::Disk;

/// The broker's log directory.
pub const LOG_DIR: &str = "/data";

/// Creates the log directory, as an operator does before the first start.
pub fn prepare_disk(disk: &mut Disk) {
    disk.put(format!("{LOG_DIR}/lost+found/here"), Vec::new());
}

/// Mounts the second disk of a run with moves.
pub fn mount_second_disk(disk: &mut Disk) {
    disk.put(format!("{}/lost+found/here", crate::moves::LOG_DIRS[1]), Vec::new());
}

/// Returns one listener that all shards share, and one for each shard.
fn listeners(shards: u16) -> Vec<BoundListener> {
    let listener = |shard: Option<ShardId>| BoundListener {
        name: "PLAINTEXT".to_owned(),
        is_derived: true,
        shard,
        port: 9092 + shard.map_or(0, |shard| shard.0 + 100),
        security: ListenerSecurity::PLAINTEXT,
    };
    let per_shard = (0..shards).map(|shard| listener(Some(ShardId(shard))));
    std::iter::once(listener(None)).chain(per_shard).collect()
}

/// The broker's key and certificate chain. All RSA signatures have the same length, so the handshakes
/// of two runs do too.
const KEYSTORE: &str = include_str!("../../../net/tls/testdata/all.pem");
/// The certificate of the authority that signed the broker's certificate.
pub const AUTHORITY: &[u8] = include_bytes!("../../../net/tls/testdata/root.pem");

/// Switches all listeners to SASL_SSL, with the user `sim` and the password `sim`.
pub fn secure(setup: &mut Setup) {
    let module = "org.apache.kafka.common.security.plain.PlainLoginModule required user_sim=sim;";
    let statics = Statics::of([
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("sasl.jaas.config", module),
        ("ssl.keystore.type", "PEM"),
        ("ssl.keystore.key", KEYSTORE),
        ("ssl.keystore.certificate.chain", KEYSTORE),
    ]);

    let protocol = SecurityProtocol::SaslSsl;
    let security = ListenerSecurity::resolve(&View::of(&statics), "PLAINTEXT", protocol);
    let security = security.expect("settings as they should be");
    let tls = security.tls.clone().expect("the protocol has it");
    let secured = Arc::new(ListenerTls::new(tls, StoreFiles::default()).expect("a good keystore"));

    for listener in &mut setup.listeners {
        listener.security = security.clone();
        setup.shared.tls.push(Some(Arc::clone(&secured)));
    }
}

/// `queued.max.request.bytes` in [`tiny_memory`].
pub const TINY_REQUEST_BYTES: usize = 512 << 10;

/// Returns budgets that a few requests exhaust.
pub fn tiny_memory(shards: u16) -> Memory {
    let mut memory = Memory::new(2 << 20, Some(TINY_REQUEST_BYTES), shards);
    memory.shard.in_flight = 16 << 10;
    memory.shard.decompressed = 1 << 10;
    memory
}

/// Returns the setup of a small broker, with low limits so that runs reach them.
///
/// - `settings`: additional settings for this run.
/// - `group_snapshot_bytes`: see [`StorageConfig`].
pub fn setup(
    shards: u16,
    boot_id: u128,
    settings: &[(&'static str, String)],
    group_snapshot_bytes: u64,
) -> Setup {
    // Compaction runs almost constantly.
    let defaults = [("log.cleaner.backoff.ms", "20"), ("log.cleaner.io.buffer.size", "8192")];
    let settings = settings.iter().map(|(name, value)| (*name, value.as_str()));

    Setup {
        node_id: 1,
        shards,
        cluster_id: None,
        log_dirs: vec![LogDir::at(LOG_DIR, boot_id)],
        metadata_dir: None,
        metadata_dir_index: None,
        endpoints: Vec::new(),
        controller_endpoints: Vec::new(),
        listeners: listeners(shards),
        security: SecurityConfig { authorizer: None, delegation: None, kernel_tls_bytes: None },
        membership: None,
        controller_quorum: millrace_config::ControllerQuorum::default(),
        discovery: millrace_config::Discovery::default(),
        to_brokers: Ok(PeerConfig::plaintext("PLAINTEXT")),
        replicas: ReplicationConfig {
            lag_ms_max: 1_000,
            wait_ms_max: 100,
            backoff_ms: 50,
            timeout_ms: 30_000,
            bytes_min: 1,
            bytes_max: 1 << 20,
            response_bytes_max: 4 << 20,
            is_rack_aware: false,
        },
        inter_broker: String::new(),
        rack: None,
        tier: None,
        tables: TABLES,
        statics: Statics::of(defaults.into_iter().chain(settings)),
        topics: TopicPolicy { auto_create_topics: false },
        limits: ClientLimits {
            request_bytes_max: 10 << 20,
            small_request_bytes_max: 4 << 20,
            fetch_bytes_max: 4 << 20,
            fetch_sessions_max: 16,
            hosts: BTreeMap::new(),
            connections_max_idle_ms: Some(600_000),
        },
        storage: StorageConfig {
            retention_check_ms: 300_000,
            initial_task_delay_ms: 30_000,
            metadata_snapshot_bytes: 20 << 20,
            group_snapshot_bytes,
            wal_bytes: 16 << 10,
            logs_awaited: 0,
            checkpoint_ms: 1_000,
            offset_files: OffsetFileIntervals {
                recovery_points_ms: 3_000,
                log_starts_ms: 3_000,
                high_watermarks_ms: 500,
            },
        },
        stop_grace_ms: 5_000,
        host: HostInfo { boot_id, page_bytes: 4096, secret: [7; 32] },
        shared: SharedState {
            tls: Vec::new(),
            controller_tls: None,
            token_keys: Vec::new(),
            replication_use: Arc::default(),
            limits: Arc::default(),
            descriptors: millrace_shard::shared::descriptors::Descriptors::new(None, shards).into(),
            // A free handoff makes the shards delegate even small batches.
            allows_hold_down: Arc::default(),
            shard_loads: millrace_shard::shared::shard_loads::ShardLoads::new(shards, 0).into(),
            wakeups: millrace_shard::shared::wakeups::Wakeups::new(shards).into(),
            restrictions: std::sync::Arc::default(),
            share_sessions: Arc::default(),
            telemetry: Arc::default(),
            shard_counters: Vec::new(),
            log_levels: Arc::default(),
            memory: Arc::new(Memory::new(64 << 20, None, shards)),
        },
    }
}

/// Returns the share of reads that end early, per mille. One machine in five has such a kernel.
pub(crate) const fn short_reads(seed: u64) -> u32 {
    if seed % 5 == 4 { 300 } else { 0 }
}
