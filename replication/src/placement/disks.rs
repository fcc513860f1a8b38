//! Chooses the log directories of one node's new replicas.

use millrace_wire::Uuid;

use super::Availability;

/// A log directory that is online, and its occupancy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The directory id.
    pub id: Uuid,
    /// Whether the directory takes new replicas.
    pub availability: Availability,
    /// The number of its replicas.
    pub replicas: usize,
}

/// Places replicas on the disks of one node, one topic at a time.
#[derive(Clone, Debug)]
pub struct DiskPlacer {
    /// Each disk, and the number of the current topic's replicas on it.
    disks: Vec<(Disk, usize)>,
}

impl DiskPlacer {
    /// Creates a placer. Of several equal disks, it chooses the first.
    pub fn new(disks: impl IntoIterator<Item = Disk>) -> Self {
        Self { disks: disks.into_iter().map(|disk| (disk, 0)).collect() }
    }

    /// Begins a topic. `directories` has the directory of each replica that it has on this node.
    pub fn begin_topic(&mut self, directories: impl IntoIterator<Item = Uuid>) {
        // With a single disk, the topic's partitions need not be visited.
        if self.disks.len() < 2 {
            return;
        }

        for (_, of_topic) in &mut self.disks {
            *of_topic = 0;
        }
        for id in directories {
            if let Some((_, of_topic)) = self.disks.iter_mut().find(|(disk, _)| disk.id == id) {
                *of_topic += 1;
            }
        }
    }

    /// Chooses and counts the directory of a replica. The node must store the replica somewhere, so
    /// a closed directory is used if there is no other.
    pub fn add_replica(&mut self) -> Option<Uuid> {
        let disks = self.disks.iter_mut();
        let (disk, of_topic) =
            disks.min_by_key(|(disk, of_topic)| (disk.availability, *of_topic, disk.replicas))?;

        disk.replicas += 1;
        *of_topic += 1;
        Some(disk.id)
    }
}
