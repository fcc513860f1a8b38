//! Tests the admission of writes. No thread runs, so each test decides what the disk has stored.

use millrace_io::{BufferPool, Token};

use super::*;
use crate::file_pool::Task;
use crate::waker::Inbox;

const MIB: u64 = 1 << 20;

/// Returns a device with the smallest limit, which is 8 MiB.
fn device_with_backlog(bytes: u64) -> Device {
    let device = Device::new(KernelLimit::new(0, u64::MAX));
    device.admit(bytes);
    device
}

fn delay(device: &Device, bytes: u64) {
    let pool = Arc::new(FilePool::new(2, BufferPool::new(0), None));
    let inbox = Arc::new(Inbox::new().unwrap());
    let job = Job { inbox, token: Token { owner: 0, seq: 0 }, task: Task::Touch("unused".into()) };

    assert!(device.must_delay(bytes));
    device.delay(pool, job, bytes);
}

#[test]
fn direct_writes_end_before_writes_are_delayed() {
    let device = device_with_backlog(5 * MIB);

    assert!(device.has_room(MIB, clock::mono()));
    assert!(!device.has_room(2 * MIB, clock::mono()));
    assert!(!device.must_delay(3 * MIB));
    assert!(device.must_delay(4 * MIB));
}

#[test]
fn write_above_the_limit_starts_when_writeback_would_stop() {
    let device = device_with_backlog(8 * MIB);
    delay(&device, 100 * MIB);

    device.on_stored(3 * MIB);
    assert_eq!(device.waiting_bytes.load(Relaxed), 100 * MIB);
    device.on_stored(MIB);
    assert_eq!(device.waiting_bytes.load(Relaxed), 0);
}

#[test]
fn disk_far_above_its_limit_admits_half_of_what_it_stores() {
    let device = device_with_backlog(1000 * MIB);
    for _ in 0..10 {
        delay(&device, MIB);
    }

    device.on_stored(6 * MIB);
    assert_eq!(device.waiting_bytes.load(Relaxed), 7 * MIB);
}

#[test]
fn deleting_a_file_makes_room() {
    let device = device_with_backlog(8 * MIB);
    delay(&device, MIB);

    device.remove_file(1, 8 * MIB);
    assert_eq!(device.backlog_bytes.load(Relaxed), MIB);
}

#[test]
fn empty_disk_has_no_room_during_a_pause() {
    let device = device_with_backlog(0);
    device.pause_direct_writes(Mono(0).plus_ms(2_000));

    assert!(!device.has_room(1, Mono(0).plus_ms(1_999)));
    assert!(device.has_room(1, Mono(0).plus_ms(2_000)));
}
