//! Manages each producer's connection to each leader, and reconnects after a failure or a leader
//! change.

use anyhow::Result;

use super::Worker;
use super::lane::Connection;

impl Worker {
    pub(super) fn connection_of(&self, lane: usize) -> usize {
        let partitions = self.map.leaders.len();
        self.map.leaders[lane % partitions] * self.producers.len() + lane / partitions
    }

    /// Takes connections that were made, and has what waits go to those who lead now.
    pub(super) fn follow_leaders(&mut self) -> Result<()> {
        while let Some((index, link)) = self.dials.take(&self.poller)? {
            self.connections[index].link = Some(link);
        }
        let Some(map) = self.shared.leaders.newer_than(&self.map) else { return Ok(()) };
        for index in self.connections.len()..map.brokers.len() * self.producers.len() {
            self.connections.push(Connection::default());
            self.dial(index);
        }
        self.map = map;
        let ready: Vec<usize> =
            self.connections.iter_mut().flat_map(|it| it.ready.drain(..)).collect();
        for lane in ready {
            let connection = self.connection_of(lane);
            self.connections[connection].ready.push_back(lane);
        }
        Ok(())
    }

    /// Drops a broken connection and has it opened again.
    pub(super) fn lose(&mut self, index: usize, why: &str) -> Result<()> {
        let connection = &mut self.connections[index];
        let Some(link) = connection.link.take() else { return Ok(()) };
        link.unwatch(&self.poller)?;
        let lost = std::mem::take(&mut connection.in_flight);
        for batch in lost.into_iter().flat_map(|request| request.batches) {
            self.came_back(batch.lane);
            self.refuse(&batch, &format!("connection lost: {why}"));
        }
        self.dial(index);
        Ok(())
    }

    fn dial(&self, index: usize) {
        self.dials.dial(&self.shared, (index, index / self.producers.len()));
    }
}
