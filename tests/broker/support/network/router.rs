//! Forwards IPv4 packets between the hosts' TUN devices. It replaces netem, which some kernels lack.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tappers::Tun;

/// Jumbo frames keep the router's CPU time low.
pub(super) const MTU: usize = 9000;
/// A packet that would wait longer for a busy link is dropped.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(200);
/// The number of packets to take from one host before the others are served.
const BURST_MAX: usize = 64;
/// How often an idle router checks whether it was dropped.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);

/// The limits of the path from one host to another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    /// The delay in this direction.
    pub(crate) delay: Duration,
    /// With 0, the link drops all packets.
    pub(crate) bytes_per_second: u32,
}

impl Link {
    pub(crate) const DOWN: Self = Self { delay: Duration::ZERO, bytes_per_second: 0 };

    /// Returns a link without a rate limit.
    pub(crate) const fn with_delay(delay: Duration) -> Self {
        Self { delay, bytes_per_second: u32::MAX }
    }
}

/// A fault that drops only some of the packets on a path.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PacketFilter {
    /// A firewall drops the first packet of each connection.
    NewConnections,
    /// The path silently drops packets above this size.
    LargerThan(usize),
}

impl PacketFilter {
    fn drops(self, packet: &[u8]) -> bool {
        const TCP: u8 = 6;
        const SYN: u8 = 0x02;
        const ACK: u8 = 0x10;
        match self {
            Self::NewConnections => {
                let header_bytes = usize::from(packet[0] & 0x0f) * 4;
                packet[9] == TCP && packet[header_bytes + 13] & (SYN | ACK) == SYN
            }
            Self::LargerThan(bytes) => packet.len() > bytes,
        }
    }
}

struct Route {
    link: Link,
    filter: Option<PacketFilter>,
    busy_until: Instant,
    /// The packets in flight, with their times of arrival.
    packets: VecDeque<(Instant, Vec<u8>)>,
}

impl Route {
    fn send(&mut self, packet: &[u8]) {
        let now = Instant::now();
        if self.link.bytes_per_second == 0 || self.busy_until > now + QUEUE_TIME_MAX {
            return;
        }

        if self.filter.is_some_and(|filter| filter.drops(packet)) {
            return;
        }

        let transfer = Duration::from_secs(packet.len() as u64) / self.link.bytes_per_second;
        self.busy_until = self.busy_until.max(now) + transfer;
        self.packets.push_back((self.busy_until + self.link.delay, packet.to_vec()));
    }
}

/// The routes by their source and destination.
type Routes = BTreeMap<(Ipv4Addr, Ipv4Addr), Route>;
type Devices = BTreeMap<Ipv4Addr, Tun>;

/// Forwards packets in the background until it is dropped.
pub(super) struct Router(Arc<Mutex<Routes>>);

impl Router {
    pub(super) fn start(mut devices: Devices, link: Link) -> Self {
        for device in devices.values_mut() {
            device.set_nonblocking(true).unwrap();
        }

        let pairs = devices.keys().flat_map(|from| devices.keys().map(|to| (*from, *to)));
        let route =
            || Route { link, filter: None, busy_until: Instant::now(), packets: VecDeque::new() };
        let routes = Arc::new(Mutex::new(pairs.map(|pair| (pair, route())).collect()));

        let shared = Arc::downgrade(&routes);
        std::thread::spawn(move || forward(&devices, &shared));
        Self(routes)
    }

    pub(super) fn set_link(&self, from: Ipv4Addr, to: Ipv4Addr, link: Link) {
        self.0.lock().unwrap().get_mut(&(from, to)).unwrap().link = link;
    }

    pub(super) fn set_filter(&self, from: Ipv4Addr, to: Ipv4Addr, filter: PacketFilter) {
        self.0.lock().unwrap().get_mut(&(from, to)).unwrap().filter = Some(filter);
    }
}

fn forward(devices: &Devices, routes: &Weak<Mutex<Routes>>) {
    let mut polled: Vec<_> =
        devices.values().map(|device| PollFd::new(device, PollFlags::IN)).collect();

    while let Some(routes) = routes.upgrade() {
        let mut routes = routes.lock().unwrap();
        for ((source, device), events) in devices.iter().zip(&polled) {
            if !events.revents().is_empty() {
                receive(*source, device, &mut routes);
            }
        }
        let next_arrival = deliver(devices, &mut routes);
        drop(routes);

        let timeout = next_arrival.saturating_duration_since(Instant::now());
        let timeout = Timespec::try_from(timeout).unwrap();
        rustix::io::retry_on_intr(|| poll(&mut polled, Some(&timeout))).unwrap();
    }
}

fn receive(source: Ipv4Addr, device: &Tun, routes: &mut Routes) {
    let mut buffer = [0; MTU];
    for _ in 0..BURST_MAX {
        let Ok(length) = device.recv(&mut buffer) else { return };
        let packet = &buffer[..length];
        if let Some(route) = destination(packet).and_then(|to| routes.get_mut(&(source, to))) {
            route.send(packet);
        }
    }
}

/// Delivers the packets that have arrived, and returns when to call it again.
fn deliver(devices: &Devices, routes: &mut Routes) -> Instant {
    let now = Instant::now();
    let mut next_arrival = now + IDLE_INTERVAL;
    for ((_, destination), route) in routes {
        while let Some((_, packet)) = route.packets.pop_front_if(|(arrival, _)| *arrival <= now) {
            // A device that is down loses the packet.
            let _ = devices[destination].send(&packet);
        }
        if let Some((arrival, _)) = route.packets.front() {
            next_arrival = next_arrival.min(*arrival);
        }
    }
    next_arrival
}

/// Returns `None` for anything but an IPv4 packet.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let octets: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (packet[0] >> 4 == 4).then(|| octets.into())
}
