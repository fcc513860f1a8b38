//! Reads the routes, the interfaces and the TCP sockets of this process's network namespace.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use procfs_core::net::{
    DeviceStatus, InterfaceDeviceStatus, RouteEntries, TcpNetEntries, TcpState,
};

use crate::{Host, Process};

impl Host {
    /// Returns the interface of the most specific route to `ip`.
    pub fn interface_to(&self, ip: Ipv4Addr) -> Option<String> {
        let RouteEntries(routes) = self.parse("/proc/self/net/route")?;
        let matching = routes.into_iter().filter(|route| ip & route.mask == route.destination);
        Some(matching.max_by_key(|route| route.mask)?.iface)
    }

    /// Returns the counters of an interface.
    pub fn traffic(&self, interface: &str) -> Option<DeviceStatus> {
        self.parse::<InterfaceDeviceStatus>("/proc/self/net/dev")?.0.remove(interface)
    }

    /// Returns the id of a process that listens at an address, or else at the wildcard address.
    pub fn listener_at(&self, address: SocketAddr) -> Option<u32> {
        let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter();
        let sockets = tables.filter_map(|table| self.parse_native::<TcpNetEntries>(table));
        let listeners = sockets.flat_map(|table| table.0).filter(|socket| {
            let ip = socket.local_address.ip();
            socket.state == TcpState::Listen
                && socket.local_address.port() == address.port()
                && (ip.is_unspecified() || ip.to_canonical() == address.ip().to_canonical())
        });
        let listener = listeners.min_by_key(|socket| socket.local_address.ip().is_unspecified())?;

        let name = format!("socket:[{}]", listener.inode);
        self.owner_of(|link| fs::read_link(link).is_ok_and(|target| target == Path::new(&name)))
    }

    /// Returns the id of a process that has a file descriptor whose link is accepted by `is_wanted`.
    pub(crate) fn owner_of(&self, is_wanted: impl Fn(&Path) -> bool) -> Option<u32> {
        self.process_ids().into_iter().find(|pid| {
            let process = Process::at(self.path(&format!("/proc/{pid}")));
            process.descriptors().any(|link| is_wanted(&link))
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::host::tests::host_with;

    #[test]
    fn most_specific_route_is_chosen() {
        let routes = format!(
            "Iface Destination\nfast {:08X} 0 1 0 0 0 {:08X} 0 0 0\nslow 0 1 3 0 0 0 0 0 0 0",
            u32::from_ne_bytes([10, 0, 1, 0]),
            u32::from_ne_bytes([255, 255, 255, 0])
        );
        let (_root, host) = host_with(&[("/proc/self/net/route", &routes)]);

        let interface = |ip: [u8; 4]| host.interface_to(ip.into()).unwrap();
        assert_eq!([[10, 0, 1, 7], [10, 0, 2, 7]].map(interface), ["fast", "slow"]);
    }
}
