//! Sizes a load for the machines of a deployment.

use std::net::Ipv4Addr;

use anyhow::Result;
use millrace_load::plan::Plan;

use super::{Cluster, Deployment};
use crate::machine::hardware::{Devices, Hardware};
use crate::run::parts;
use crate::targets::node::Product;

/// The machines of a deployment.
#[derive(Debug)]
pub struct Site {
    /// The brokers' hosts. Without any, the brokers share the only generator's machine.
    hosts: Vec<Hardware>,
    generators: Vec<Hardware>,
}

/// The cores that a cluster and its generators have.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The cores of one broker's machine, by which the rates of workloads scale.
    pub machine_cores: usize,
    /// The cores of all nodes.
    cluster_cores: usize,
    /// The producer threads of each generator. It has as many consumer threads.
    threads: usize,
    generators: usize,
}

impl Site {
    /// Inspects the machines, which must have this program already.
    pub fn survey(deployment: &Deployment) -> Result<Self> {
        let mut hosts = Vec::new();
        if !deployment.hosts.is_empty() {
            hosts =
                Cluster::connect(deployment, Product::Millrace, deployment.hosts.len())?.hardware;
        }

        let broker = deployment.hosts.first().map_or(Ipv4Addr::LOCALHOST, |host| host.ip);
        let mut generators = parts::describe(&deployment.generators(), broker)?;
        if generators.is_empty() {
            generators.push(Devices::find(None, broker, None).hardware());
        }
        Ok(Self { hosts, generators })
    }

    /// Returns a description of each generator's machine.
    pub fn generators(&self) -> Vec<String> {
        self.generators.iter().map(|machine| machine.description.clone()).collect()
    }

    /// Returns the size of a cluster with this many nodes.
    pub fn size(&self, nodes: u8) -> Size {
        let fewest = |machines: &[Hardware]| machines.iter().map(|machine| machine.cores).min();
        let cores = fewest(&self.generators).unwrap_or(1);
        let Some(machine_cores) = fewest(&self.hosts) else { return Size::shared(cores) };

        Size {
            machine_cores,
            cluster_cores: self.hosts.iter().take(nodes.into()).map(|host| host.cores).sum(),
            threads: (cores / 2).max(1),
            generators: self.generators.len(),
        }
    }
}

impl Size {
    /// Returns the size on one machine, half of which is for the generator.
    pub fn shared(cores: usize) -> Self {
        Self {
            machine_cores: cores,
            cluster_cores: cores / 2,
            threads: (cores / 4).max(1),
            generators: 1,
        }
    }

    /// Gives a plan the generators' threads.
    pub const fn set_threads(self, plan: &mut Plan) {
        plan.threads = self.threads;
    }

    /// Adds the partitions and the clients with which a closed loop can occupy every core.
    pub fn saturate(self, plan: &mut Plan) {
        // Three partitions per core divide evenly among three nodes, and leave no core without a
        // leader even if a broker places them unevenly.
        let partitions = 3 * self.cluster_cores;
        plan.partitions = plan.partitions.max(i32::try_from(partitions).unwrap_or(i32::MAX));
        plan.producers = plan.producers.max(4 * self.cluster_cores);
        plan.consumers = plan.consumers.max(partitions.min(self.threads * self.generators));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peak_load_grows_with_the_brokers_and_its_threads_with_the_generators() {
        let machines = |count, cores| vec![Hardware { cores, ..Hardware::default() }; count];
        let shape = |site: &Site, nodes| {
            let mut plan = millrace_load::workloads::named("peak").unwrap().load(1).plan;
            site.size(nodes).set_threads(&mut plan);
            site.size(nodes).saturate(&mut plan);
            (plan.partitions, plan.producers, plan.consumers, plan.threads)
        };

        assert_eq!(shape(&Site { hosts: Vec::new(), generators: machines(1, 2) }, 3), (6, 8, 1, 1));
        let servers = Site { hosts: machines(3, 16), generators: machines(2, 8) };
        assert_eq!(shape(&servers, 1), (48, 64, 8, 4));
        assert_eq!(shape(&servers, 3), (144, 192, 8, 4));
    }
}
