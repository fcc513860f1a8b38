//! The default number of shards and their CPUs, on the sysfs trees of several machines.
//!
//! The EPYC and the Xeon have the numbering that util-linux recorded from these machines for the
//! tests of `lscpu`. The other layouts are constructed.

use std::fs;
use std::ops::Range;

use millrace_host::{Host, Topology};
use tempfile::TempDir;

struct Sysfs(TempDir);

impl Sysfs {
    /// `siblings` returns a CPU's `thread_siblings_list`, and `nodes` has each node's `cpulist`.
    fn new(cpus: usize, siblings: impl Fn(usize) -> String, nodes: &[String]) -> Self {
        let sysfs = Self(tempfile::tempdir().expect("a temporary directory"));
        for cpu in 0..cpus {
            let path = format!("devices/system/cpu/cpu{cpu}/topology/thread_siblings_list");
            sysfs.write(&path, &siblings(cpu));
        }
        for (node, list) in nodes.iter().enumerate() {
            sysfs.write(&format!("devices/system/node/node{node}/cpulist"), list);
        }
        sysfs.write("class/net/docker0/device/numa_node", "-1");
        sysfs
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.0.path().join("sys").join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, format!("{content}\n")).expect("a file");
    }

    fn topology(&self, allowed: Range<usize>) -> Topology {
        Topology::read(&Host::at(self.0.path()), &allowed.collect::<Vec<_>>())
    }
}

/// Returns the siblings of a machine that numbers the first threads of all `cores` first.
fn in_halves(cores: usize) -> impl Fn(usize) -> String {
    move |cpu| format!("{},{}", cpu % cores, cpu % cores + cores)
}

fn in_pairs(cpu: usize) -> String {
    format!("{}-{}", cpu / 2 * 2, cpu / 2 * 2 + 1)
}

/// Two EPYC 7451 have 48 cores with two threads each, on eight NUMA nodes.
fn epyc() -> Sysfs {
    let list = |first: usize| format!("{first}-{},{}-{}", first + 5, first + 48, first + 53);
    Sysfs::new(96, in_halves(48), &(0..48).step_by(6).map(list).collect::<Vec<_>>())
}

fn best(topology: &Topology, shards: usize) -> Vec<usize> {
    let mut cpus = topology.shard_cpus()[..shards].to_vec();
    cpus.sort_unstable();
    cpus
}

#[test]
fn default_leaves_an_eighth_of_the_cpus_and_is_capped() {
    let sysfs = Sysfs::new(64, |cpu| cpu.to_string(), &["0-63".to_owned()]);
    let shards = [1, 2, 4, 8, 16, 64].map(|cpus| sysfs.topology(0..cpus).default_shards(cpus));
    assert_eq!(shards, [1, 1, 3, 7, 14, 16]);
    assert_eq!(sysfs.topology(0..64).default_shards(4), 3, "a quota allows four CPUs");
}

#[test]
fn siblings_share_one_shard_however_they_are_numbered() {
    for sysfs in [Sysfs::new(8, in_halves(4), &[]), Sysfs::new(8, in_pairs, &[])] {
        assert_eq!(sysfs.topology(0..8).default_shards(8), 4);
    }
    assert_eq!(best(&Sysfs::new(8, in_halves(4), &[]).topology(0..8), 4), [4, 5, 6, 7]);
    assert_eq!(best(&Sysfs::new(8, in_pairs, &[]).topology(0..8), 4), [1, 3, 5, 7]);

    assert_eq!(epyc().topology(0..8).default_shards(8), 7, "this cpuset has no siblings");
}

#[test]
fn shards_fill_the_node_of_the_network_card_first() {
    let sysfs = epyc();
    assert_eq!(best(&sysfs.topology(0..96), 6), [90, 91, 92, 93, 94, 95]);

    sysfs.write("class/net/eth0/device/numa_node", "2");
    let topology = sysfs.topology(0..96);
    assert_eq!(best(&topology, 7), [60, 61, 62, 63, 64, 65, 95]);
    assert_eq!(best(&topology, 48), (48..96).collect::<Vec<_>>(), "no core has two shards");
    assert_eq!(best(&topology, 95), (1..96).collect::<Vec<_>>());
}

/// The recording of four Xeon X7550 has one node, with the even CPUs. The others have none.
#[test]
fn cpus_without_a_node_are_used() {
    let even: Vec<String> = (0..64).step_by(2).map(|cpu| cpu.to_string()).collect();
    let topology = Sysfs::new(64, in_halves(32), &[even.join(",")]).topology(0..64);
    assert_eq!(best(&topology, 32), (32..64).collect::<Vec<_>>());
}

#[test]
fn each_node_keeps_its_first_cpu_while_others_are_free() {
    let nodes = ["0-3", "4-7"].map(str::to_owned);
    let topology = Sysfs::new(8, |cpu| cpu.to_string(), &nodes).topology(0..8);
    assert_eq!(topology.shard_cpus(), [7, 6, 5, 3, 2, 1, 4]);
}

#[test]
fn missing_and_malformed_files_make_each_cpu_a_core() {
    for sysfs in
        [Sysfs::new(0, in_pairs, &[]), Sysfs::new(4, |_| "x-,".to_owned(), &[String::new()])]
    {
        assert_eq!(sysfs.topology(0..4).default_shards(4), 3);
        assert_eq!(sysfs.topology(0..4).shard_cpus(), [3, 2, 1]);
        assert_eq!(sysfs.topology(0..0).default_shards(4), 3, "the affinity mask is unknown");
    }
}
