//! The clients of an overload. Each sends a burst of requests and waits for the responses.

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec, Codec};
use millrace_io::ListenerId;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use millrace_net::messages::metadata::MetadataRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_replication::ResourceType;
use millrace_requests as requests;
use millrace_world::{ClientId, Rng, World};

use super::TOPIC;
use crate::cluster::SECOND;
use crate::cluster::tier::EARLY_MS;
use crate::link::Link;

const PRODUCE_VERSION: i16 = 9;
/// The number of bursts that each client sends before the faults, and again during them.
const BURSTS: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behavior {
    /// The client pipelines batches of all sizes.
    Greedy,
    /// The client pipelines batches that are too large to decompress on a shard.
    Compressing,
    /// The client sends one large batch in small pieces.
    Slow,
    /// The client stops in the middle of a batch.
    Stalled,
    /// The client requests large responses and never reads them.
    NotReading,
    /// The client requests metadata.
    Light,
}

pub(super) struct LoadClient {
    behavior: Behavior,
    link: Option<Link>,
    unsent: Bytes,
    /// The responses of the current burst that have not arrived.
    missing: usize,
    /// The number of bursts that have begun.
    bursts: u32,
    next_burst: u64,
    /// The offset of the client's latest acknowledged batch.
    offset: i64,
}

/// Chooses how many clients have each behavior.
pub(super) fn choose(rng: &mut Rng) -> Vec<LoadClient> {
    let counts = [
        (Behavior::Greedy, 1 + rng.index(3)),
        (Behavior::Compressing, rng.index(3)),
        (Behavior::Slow, rng.index(24)),
        (Behavior::Stalled, rng.index(6)),
        (Behavior::NotReading, rng.index(4)),
        (Behavior::Light, 1),
    ];

    let behaviors = counts.into_iter().flat_map(|(behavior, count)| vec![behavior; count]);
    let client = |behavior| LoadClient {
        behavior,
        link: None,
        unsent: Bytes::new(),
        missing: 0,
        bursts: 0,
        next_burst: 0,
        offset: -1,
    };
    behaviors.map(client).collect()
}

impl LoadClient {
    pub(super) const fn behavior(&self) -> Behavior {
        self.behavior
    }

    pub(super) fn id(&self) -> Option<ClientId> {
        self.link.as_ref().map(Link::client)
    }

    const fn is_well_behaved(&self) -> bool {
        !matches!(self.behavior, Behavior::Stalled | Behavior::NotReading)
    }

    /// Whether a well-behaved client has yet to complete the bursts that precede the faults.
    pub(super) const fn is_starved(&self) -> bool {
        self.is_well_behaved() && (self.bursts < BURSTS || self.missing > 0)
    }

    /// Reads responses, starts the next burst if it is due, and sends its bytes. Responses and
    /// disconnections are checked only while there are no faults.
    pub(super) fn step<M>(
        &mut self,
        world: &mut World<M>,
        rng: &mut Rng,
        has_faults: bool,
    ) -> Result<(), String> {
        let mut link = self.link.take().unwrap_or_else(|| Link::to(world, ListenerId(0)));
        while self.behavior != Behavior::NotReading
            && let Some(frame) = link.receive(world)
        {
            self.missing -= 1;
            self.next_burst = world.time() + rng.below(SECOND / 2);
            if !has_faults && self.behavior != Behavior::Light {
                self.check_acknowledgement(&frame)?;
            }
        }

        if link.has_ended(world) {
            if self.is_well_behaved() && !has_faults {
                return Err(format!("overload disconnects a {:?} client", self.behavior));
            }
            self.missing = 0;
            self.unsent.clear();
            return Ok(());
        }

        let bursts_max = if has_faults { 2 * BURSTS } else { BURSTS };
        if self.missing == 0 && self.bursts < bursts_max && self.next_burst <= world.time() {
            let frames = self.burst(rng);
            self.bursts += 1;
            self.missing = frames.len();
            self.unsent = frames.concat().into();
        }

        if !self.unsent.is_empty() {
            let bytes_max = if self.behavior == Behavior::Slow { 2_000 } else { usize::MAX };
            world.client_send(
                link.client(),
                &self.unsent.split_to(bytes_max.min(self.unsent.len())),
            );
        }
        self.link = Some(link);
        Ok(())
    }

    /// Returns the frames of the next burst.
    fn burst(&self, rng: &mut Rng) -> Vec<Vec<u8>> {
        let mut mixed = |codec| {
            let sizes = [10, 5_000, 20_000, 70_000];
            (0..8).map(|_| produce(codec, sizes[rng.index(sizes.len())])).collect()
        };
        match self.behavior {
            Behavior::Greedy => mixed(Codec::None),
            Behavior::Compressing => mixed(Codec::Lz4),
            Behavior::Slow => vec![produce(Codec::None, 45_000)],
            Behavior::Stalled => vec![produce(Codec::None, 45_000)[..20_000].to_vec()],
            Behavior::NotReading => vec![describe_configs(); 4],
            Behavior::Light => vec![request_frame(&MetadataRequest::default(), 8, 0, None)],
        }
    }

    /// Checks that a write succeeded beyond the client's previous offset, and records the new one.
    fn check_acknowledgement(&mut self, frame: &[u8]) -> Result<(), String> {
        let (_, response) = read_response::<ProduceRequest>(frame, PRODUCE_VERSION)
            .map_err(|error| format!("a Produce response is malformed: {error}"))?;
        let result = &response.responses[0].partition_responses[0];
        if result.error_code != 0 || result.base_offset <= self.offset {
            return Err(format!("overload gives {result:?} after offset {}", self.offset));
        }
        self.offset = result.base_offset;
        Ok(())
    }
}

fn produce(codec: Codec, value_bytes: usize) -> Vec<u8> {
    let mut builder = BatchBuilder::new(BatchSpec { codec, ..BatchSpec::default() });
    builder.append(EARLY_MS, None, Some(&vec![7; value_bytes]), &[]);
    let batch = builder.build().expect("the codec is included");
    request_frame(&requests::produce(TOPIC, 0, batch, 30_000), PRODUCE_VERSION, 0, None)
}

/// Returns a request whose response repeats many long names.
fn describe_configs() -> Vec<u8> {
    let resource = |number| DescribeConfigsResource {
        resource_type: ResourceType::Topic.id(),
        resource_name: format!("{number:0200}"),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest {
        resources: (0..200).map(resource).collect(),
        ..Default::default()
    };
    request_frame(&request, 4, 0, None)
}
