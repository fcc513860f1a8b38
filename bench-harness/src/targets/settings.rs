//! The settings that each broker of a comparison gets.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::node::Product;
use crate::run::contract::{DURABILITY, PAGE_CACHE};

const MIB: u64 = 1 << 20;
/// The names by which `--set NAME:KEY=VALUE` selects a broker.
const OWNERS: [&str; 5] = ["millrace", "kafka", "pulsar", "rabbitmq-stream", "script"];
/// The options that Kafka's documentation gives under "Java Version" and that its start script
/// lacks, except for the heap.
const KAFKA_JVM_OPTIONS: &str = "-XX:MetaspaceSize=96m -XX:G1HeapRegionSize=16M \
    -XX:MinMetaspaceFreeRatio=50 -XX:MaxMetaspaceFreeRatio=80";

/// How the brokers other than Millrace are configured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Sizing {
    /// Their defaults, with heaps of 1 GB.
    #[default]
    Small,
    /// The memory that their makers recommend, and thread counts that follow the cores.
    Recommended,
}

/// The share of a machine that one node has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeSize {
    pub(crate) cores: usize,
    /// The memory in bytes, including the page cache.
    pub(crate) memory: u64,
}

/// The settings of one broker.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    /// The lines of its configuration, as `key=value`. A later one overrides an earlier one.
    pub(crate) properties: Vec<String>,
    /// The variables of its script.
    pub(crate) environment: Vec<(String, String)>,
}

/// Splits `[NAME:]KEY=VALUE`. A setting without a name is Millrace's.
fn split_owner(setting: &str) -> (&str, &str) {
    setting.split_once(':').filter(|(name, _)| !name.contains('=')).unwrap_or((OWNERS[0], setting))
}

/// Checks the values of `--set`.
pub fn check(set: &[String]) -> Result<()> {
    for setting in set {
        let (owner, pair) = split_owner(setting);
        ensure!(
            OWNERS.contains(&owner) && pair.contains('=') && !pair.contains('\n'),
            "--set {setting}: expected [NAME:]KEY=VALUE, where NAME is one of {}",
            OWNERS.join(", ")
        );
    }
    Ok(())
}

/// Returns the `KEY=VALUE` of those values of `--set` that are for `owner`.
pub fn owned_by(owner: &str, set: &[String]) -> Vec<String> {
    let settings = set.iter().map(|setting| split_owner(setting));
    settings.filter(|(name, _)| *name == owner).map(|(_, pair)| pair.to_owned()).collect()
}

/// Returns the values of `--set` that are for none of `owners`.
pub fn unowned<'a>(owners: &[String], set: &'a [String]) -> Vec<&'a String> {
    let is_owned = |setting: &str| owners.iter().any(|owner| owner == split_owner(setting).0);
    set.iter().filter(|setting| !is_owned(setting)).collect()
}

/// Names the durability contract of a comparison with these values of `--set`.
pub(crate) fn describe_contract(set: &[String]) -> String {
    let own = owned_by(OWNERS[0], set);
    let chosen = own.iter().rev().find_map(|pair| pair.strip_prefix(DURABILITY)?.strip_prefix('='));

    match chosen {
        None | Some(PAGE_CACHE) => format!(
            "The durability contract is {PAGE_CACHE}: no broker waits for an fsync, unless a \
             workload or a setting requires it."
        ),
        Some(contract) => format!(
            "The durability contracts differ: Millrace has {contract}, and any other broker has \
             {PAGE_CACHE}, unless a workload or a setting requires an fsync."
        ),
    }
}

/// Describes a value of `--set` in a sentence.
pub(crate) fn describe(setting: &str) -> String {
    match split_owner(setting) {
        ("millrace", pair) => format!("Millrace runs with {pair}."),
        (owner, pair) => format!("The target {owner} runs with {pair}."),
    }
}

impl Settings {
    /// Returns the settings of a product on a node of this size, followed by those of `--set`.
    pub(crate) fn of(product: Product, sizing: Sizing, size: NodeSize, set: &[String]) -> Self {
        let mut settings = match sizing {
            Sizing::Small => Self::small(product),
            Sizing::Recommended => Self::recommended(product, size),
        };
        // The report lists these, so an overridden value is removed.
        for pair in owned_by(&crate::server::value_name(&product), set) {
            let key = pair.split('=').next();
            settings.properties.retain(|earlier| earlier.split('=').next() != key);
            settings.properties.push(pair);
        }

        // The user's variables take precedence.
        for (name, value) in &mut settings.environment {
            if let Ok(own) = std::env::var(&*name) {
                *value = own;
            }
        }
        settings
    }

    fn with_variable(name: &str, value: String) -> Self {
        Self { environment: vec![(name.to_owned(), value)], ..Self::default() }
    }

    fn small(product: Product) -> Self {
        let (name, value) = match product {
            Product::Millrace => return Self::default(),
            Product::Kafka => ("KAFKA_HEAP", "1g"),
            Product::Pulsar => ("PULSAR_MEM", "-Xms1g -Xmx1g -XX:MaxDirectMemorySize=1g"),
            Product::RabbitmqStream => ("RABBITMQ_MEMORY", "2GB"),
        };
        Self::with_variable(name, value.to_owned())
    }

    fn recommended(product: Product, NodeSize { cores, memory }: NodeSize) -> Self {
        // A small node keeps most of its memory for the page cache.
        let mib = |wanted: u64, divisor: u64| (memory / MIB / divisor).clamp(1024, wanted);
        match product {
            // Millrace sizes itself.
            Product::Millrace => Self::default(),
            Product::Kafka => {
                let mut settings = Self::with_variable("KAFKA_HEAP", format!("{}m", mib(6144, 4)));
                settings.environment.push(("KAFKA_OPTS".to_owned(), KAFKA_JVM_OPTIONS.to_owned()));
                settings.properties = vec![
                    format!("num.network.threads={}", (cores / 2).max(3)),
                    format!("num.io.threads={}", cores.max(8)),
                    format!("num.replica.fetchers={}", (cores / 2).clamp(1, 8)),
                    // The kernel sizes the buffers, as it does Millrace's.
                    "socket.send.buffer.bytes=-1".to_owned(),
                    "socket.receive.buffer.bytes=-1".to_owned(),
                    "replica.socket.receive.buffer.bytes=-1".to_owned(),
                ];
                settings
            }
            Product::Pulsar => {
                // The distribution gives a broker 2 GB of heap and 4 GB of direct memory, and a
                // bookie 2 GB of each. Here they share a JVM.
                let heap = mib(4096, 4);
                let direct = mib(6144, 3);
                let options = format!("-Xms{heap}m -Xmx{heap}m -XX:MaxDirectMemorySize={direct}m");
                Self::with_variable("PULSAR_MEM", options)
            }
            // The production checklist recommends a watermark of 40 to 70 % of the memory.
            Product::RabbitmqStream => {
                Self::with_variable("RABBITMQ_MEMORY", (memory / 10 * 6).to_string())
            }
        }
    }

    /// Returns all settings as `key=value`.
    pub(crate) fn listed(&self) -> Vec<String> {
        let variables = self.environment.iter().map(|(name, value)| format!("{name}={value}"));
        variables.chain(self.properties.iter().cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_says_whether_the_contracts_differ() {
        assert!(describe_contract(&[]).contains("contract is page-cache"));

        let set = ["millrace.durability=auto".to_owned()];
        assert!(describe_contract(&set).contains("differ: Millrace has auto"));
    }

    #[test]
    fn settings_follow_the_node_and_each_broker_gets_only_its_own() {
        let set = ["url=s3://a", "kafka:num.io.threads=9", "millrace:b=1"].map(str::to_owned);
        let server = NodeSize { cores: 16, memory: 64 << 30 };
        let settings = |product| Settings::of(product, Sizing::Recommended, server, &set);

        assert_eq!(settings(Product::Millrace).listed(), ["url=s3://a", "b=1"]);
        let recommended = Settings::recommended(Product::Kafka, server).properties;
        assert_eq!(recommended[..2], ["num.network.threads=8", "num.io.threads=16"]);
        let kafka = settings(Product::Kafka).properties;
        assert_eq!(kafka[..2], ["num.network.threads=8", "num.replica.fetchers=8"]);
        assert_eq!(kafka.last().unwrap(), "num.io.threads=9");

        let heap = |memory| {
            Settings::recommended(Product::Kafka, NodeSize { memory, ..server }).listed().remove(0)
        };
        assert_eq!([64 << 30, 2 << 30].map(heap), ["KAFKA_HEAP=6144m", "KAFKA_HEAP=1024m"]);

        assert_eq!(unowned(&["millrace".to_owned()], &set), [&set[1]]);
        assert!(check(&set).is_ok());
        for invalid in ["kafak:a=1", "kafka:a"] {
            assert!(check(&[invalid.to_owned()]).is_err(), "{invalid}");
        }
    }
}
