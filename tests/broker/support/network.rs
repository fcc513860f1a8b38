//! Hosts with their own names and network namespaces, joined by links with a delay and a rate limit.
//!
//! The test's thread becomes the client host, with the threads and processes that it starts
//! afterwards. From then on it reaches only these hosts and a new loopback interface.

mod router;

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::process::Command;

use nix::sched::{CloneFlags, setns, unshare};
use tappers::Tun;

pub(crate) use self::router::{Link, PacketFilter};
use self::router::{MTU, Router};
use super::process::launched_by;
use super::{run, sandbox};

const BROKER_PORT: u16 = 9092;
const ADMIN_PORT: u16 = 9095;

pub(crate) struct Network {
    /// The host of the test itself.
    pub(crate) client: Host,
    pub(crate) hosts: Vec<Host>,
    router: Router,
}

impl Network {
    /// Creates the hosts, and gives each pair this link in each direction. Returns `None` if the test
    /// must be skipped.
    pub(crate) fn create(host_count: u8, link: Link) -> Option<Self> {
        sandbox::enter(&["/dev/net/tun"], &["ip", "nsenter"])?;

        let (client, device) = Host::enter(100);
        let mut devices = BTreeMap::from([(client.ip, device)]);
        let mut hosts = Vec::new();
        for number in 1..=host_count {
            let (host, device) = std::thread::spawn(move || Host::enter(number)).join().unwrap();
            devices.insert(host.ip, device);
            hosts.push(host);
        }
        Some(Self { client, hosts, router: Router::start(devices, link) })
    }

    /// Changes the link in one direction.
    pub(crate) fn set_link(&self, from: &Host, to: &Host, link: Link) {
        self.router.set_link(from.ip, to.ip, link);
    }

    /// Drops some of the packets in one direction.
    pub(crate) fn set_filter(&self, from: &Host, to: &Host, filter: PacketFilter) {
        self.router.set_filter(from.ip, to.ip, filter);
    }

    /// Gives each host a name for each prefix, such as `node1` for `node`. No other name resolves,
    /// except for `localhost`.
    pub(crate) fn set_names(&self, prefixes: &[&str]) {
        let mut lines = vec!["127.0.0.1 localhost\n".to_owned()];
        for (host, number) in self.hosts.iter().zip(1..) {
            lines.extend(prefixes.iter().map(|prefix| format!("{} {prefix}{number}\n", host.ip)));
        }

        sandbox::replace_file("/etc/nsswitch.conf", b"hosts: files\n");
        sandbox::replace_file("/etc/hosts", lines.concat().as_bytes());
    }

    /// Returns the addresses of the brokers on all hosts, as a list for `--join` or for a client.
    pub(crate) fn bootstrap(&self) -> String {
        let addresses = self.hosts.iter().map(Host::broker_address);
        addresses.collect::<Vec<_>>().join(",")
    }
}

pub(crate) struct Host {
    pub(crate) ip: Ipv4Addr,
    /// Each kind of namespace, and the file that keeps it alive.
    namespaces: [(&'static str, File); 2],
}

impl Host {
    /// Moves this thread to the new host `host<number>`, and returns it with its network device.
    fn enter(number: u8) -> (Self, Tun) {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS).unwrap();
        std::fs::write("/proc/sys/kernel/hostname", format!("host{number}")).unwrap();
        let namespaces = ["net", "uts"]
            .map(|kind| (kind, File::open(format!("/proc/thread-self/ns/{kind}")).unwrap()));

        // RFC 5737 reserves this range for examples.
        let ip = Ipv4Addr::new(192, 0, 2, number);
        let device = Tun::new().unwrap();
        for arguments in [
            "link set lo up",
            &format!("link set tun0 mtu {MTU} txqueuelen 10000 up"),
            &format!("address add {ip}/24 dev tun0"),
        ] {
            run(Command::new("ip").args(arguments.split(' ')));
        }
        (Self { ip, namespaces }, device)
    }

    /// Returns a command that runs `program` on this host.
    pub(crate) fn command(&self, program: &str) -> Command {
        launched_by(&self.launcher(), program)
    }

    pub(super) fn launcher(&self) -> Vec<String> {
        let options = self.namespaces.iter().map(|(kind, file)| {
            format!("--{kind}=/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())
        });
        std::iter::once("nsenter".to_owned()).chain(options).collect()
    }

    /// Runs `action` in this host's network namespace, in which its sockets stay.
    pub(crate) fn within<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        let [(_, namespace), ..] = &self.namespaces;
        let enter_and_run = || {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            action()
        };
        std::thread::scope(|scope| scope.spawn(enter_and_run).join().unwrap())
    }

    pub(super) fn broker_address(&self) -> String {
        SocketAddr::from((self.ip, BROKER_PORT)).to_string()
    }

    pub(super) fn admin_address(&self) -> String {
        SocketAddr::from((self.ip, ADMIN_PORT)).to_string()
    }
}
