//! Resolves host names, and keeps their last addresses for when the name servers are slow or fail.
//!
//! Each use of a name starts a lookup unless one is in flight, so a changed address is found at once.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use millrace_io::IoError;

use crate::sys;

/// How long a lookup may take before the previous addresses are used.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);
/// Beyond this number of names, the least recently used one is forgotten.
const NAMES_MAX: usize = 4_096;

/// The names that this process has resolved. All shards share them.
pub(super) static NAMES: Names = Names::new(|host| Ok((host, 0).to_socket_addrs()?.collect()));

type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

struct Name {
    /// The result of the last successful lookup or, without one, the last error.
    addresses: Result<Vec<SocketAddr>, IoError>,
    /// When the latest lookup started.
    started: Instant,
    is_in_flight: bool,
}

pub(super) struct Names {
    lookup: Lookup,
    known: Mutex<BTreeMap<String, Name>>,
    finished: Condvar,
}

impl Names {
    const fn new(lookup: Lookup) -> Self {
        Self { lookup, known: Mutex::new(BTreeMap::new()), finished: Condvar::new() }
    }

    /// Returns the addresses of a host. It waits for a slow lookup only if none is known.
    pub(super) fn resolve(
        &'static self,
        host: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, IoError> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, port)]);
        }

        let mut known = self.lock();
        let name = entry(&mut known, host);
        if !name.is_in_flight {
            self.start_lookup(host).map_err(|error| sys::io_error(&error))?;
            name.started = Instant::now();
            name.is_in_flight = true;
        }

        let started = name.started;
        let wait = match name.addresses {
            Ok(_) => LOOKUP_WAIT.saturating_sub(started.elapsed()),
            Err(_) => Duration::MAX,
        };
        let waited = self.finished.wait_timeout_while(known, wait, |known| {
            known.get(host).is_some_and(|name| name.is_in_flight && name.started == started)
        });
        let (known, _) = waited.unwrap_or_else(PoisonError::into_inner);

        let mut addresses = known.get(host).ok_or(IoError::UNRESOLVED)?.addresses.clone()?;
        for address in &mut addresses {
            address.set_port(port);
        }
        Ok(addresses)
    }

    fn start_lookup(&'static self, host: &str) -> io::Result<()> {
        let host = host.to_owned();
        let work = move || {
            let result = (self.lookup)(&host).map_err(|error| match error.raw_os_error() {
                Some(_) => sys::io_error(&error),
                None => IoError::UNRESOLVED,
            });

            if let Some(name) = self.lock().get_mut(&host) {
                name.is_in_flight = false;
                if result.is_ok() || name.addresses.is_err() {
                    name.addresses = result;
                }
            }
            self.finished.notify_all();
        };
        thread::Builder::new().name("millrace-lookup".to_owned()).spawn(work).map(drop)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Name>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the entry of a host, and makes room for it if it is new.
fn entry<'a>(known: &'a mut BTreeMap<String, Name>, host: &str) -> &'a mut Name {
    if known.len() >= NAMES_MAX && !known.contains_key(host) {
        let oldest = known.values().map(|name| name.started).min();
        known.retain(|_, name| Some(name.started) != oldest);
    }

    known.entry(host.to_owned()).or_insert_with(|| Name {
        addresses: Err(IoError::UNRESOLVED),
        started: Instant::now(),
        is_in_flight: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name server's record. A lookup hangs while it is locked.
    static RECORD: Mutex<Option<SocketAddr>> = Mutex::new(None);
    static MOCKED: Names = Names::new(|_| {
        let record = *RECORD.lock().unwrap();
        record.map(|address| vec![address]).ok_or_else(|| io::Error::other("no such name"))
    });

    #[test]
    fn a_name_keeps_its_address_until_a_lookup_finds_another() {
        let [first, second] = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], 9)));
        let resolve = || MOCKED.resolve("node", 9);
        assert_eq!(resolve(), Err(IoError::UNRESOLVED));

        *RECORD.lock().unwrap() = Some(first);
        assert_eq!(resolve(), Ok(vec![first]));

        *RECORD.lock().unwrap() = None;
        assert_eq!(resolve(), Ok(vec![first]), "the lookup fails");

        let mut record = RECORD.lock().unwrap();
        assert_eq!(resolve(), Ok(vec![first]), "the lookup hangs");

        *record = Some(second);
        drop(record);
        while resolve() != Ok(vec![second]) {
            thread::sleep(LOOKUP_WAIT);
        }
    }
}
